//go:build !wasip1

package host

import (
	"fmt"
	"time"

	"kuorum/sdk"
)

func zoneOffset(zone string, at time.Time) (seconds int, err error) {
	location, err := time.LoadLocation(zone)
	// Go accepts two names that are not in the IANA database.
	if err != nil || zone == "" || zone == "Local" {
		return 0, sdk.Permanent(fmt.Sprintf("the time zone %q is not in this machine's database", zone))
	}
	_, seconds = at.In(location).Zone()
	return seconds, nil
}

func within(window string, at time.Time) (bool, error) {
	if Fake.Within == nil {
		panic(fmt.Sprintf("the plugin asks about the window %q: set host.Fake.Within after sdktest.New", window))
	}
	return Fake.Within(window, at)
}
