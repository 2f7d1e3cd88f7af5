//go:build !wasip1

package host

import "time"

func leaseTTL(lease int64) (time.Duration, bool) {
	ttl, ok := Fake.LeaseTTLs[lease]
	return ttl, ok
}
