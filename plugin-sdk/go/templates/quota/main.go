// Raises the alarm of space when a member's database is as full as the operator allows.
package main

import (
	"fmt"
	"math/bits"
	"time"

	"kuorum/sdk"
	"kuorum/sdk/quota"
)

type full struct {
	Percent uint64 `json:"percent"`
}

func (f *full) Validate() []sdk.FieldError {
	if f.Percent < 1 || f.Percent > 100 {
		return []sdk.FieldError{{Path: "percent", Message: "must be from 1 to 100"}}
	}
	return nil
}

func (f *full) Evaluate(input quota.Input) (quota.Decision, error) {
	var fullest uint64
	for _, member := range input.Members {
		fullest = max(fullest, member.DBBytes)
	}
	decision := quota.Decision{NextCallIn: 10 * time.Second, Reason: fmt.Sprintf("the fullest member has %d bytes", fullest)}
	// A quota of 0 is none.
	if input.QuotaBytes > 0 && f.isReached(fullest, input.QuotaBytes) {
		decision.Alarm = quota.NoSpace
	}
	return decision, nil
}

// The products have 128 bits, so that no quota overflows.
func (f *full) isReached(usedBytes, quotaBytes uint64) bool {
	usedHigh, usedLow := bits.Mul64(usedBytes, 100)
	limitHigh, limitLow := bits.Mul64(quotaBytes, f.Percent)
	return usedHigh > limitHigh || usedHigh == limitHigh && usedLow >= limitLow
}

func init() { quota.Register[full]() }

// Go requires main, but the host never calls it.
func main() {}
