package host

import "time"

// LeaseTTL returns the TTL with which the lease of a put was granted. It is false for the id 0, and if there is no such lease.
// It traps outside an admission check, and needs feature level 7.
func LeaseTTL(lease int64) (time.Duration, bool) { return leaseTTL(lease) }
