//go:build !wasip1

package host

func lastVerifiedBackup() *VerifiedBackup { return Fake.LastVerifiedBackup }
