package host

import (
	"time"

	"kuorum/sdk"
)

// The host's times are unsigned. The usual cause is a time.Time that was never set.
var errBeforeEpoch = sdk.Permanent("the calendar has no times before 1970")

// Local returns at in an IANA time zone, such as "Europe/Berlin". The result has the zone's offset at that instant, and knows no
// daylight saving rules. So for another instant, call Local again.
func Local(zone string, at time.Time) (time.Time, error) {
	if at.Unix() < 0 {
		return time.Time{}, errBeforeEpoch
	}
	offsetSeconds, err := zoneOffset(zone, at)
	if err != nil {
		return time.Time{}, err
	}
	return at.In(time.FixedZone(zone, offsetSeconds)), nil
}

// Within reports whether at is in a window, such as "Mon-Fri 08:00-18:00 in Europe/Berlin".
func Within(window string, at time.Time) (bool, error) {
	if at.Unix() < 0 {
		return false, errBeforeEpoch
	}
	return within(window, at)
}
