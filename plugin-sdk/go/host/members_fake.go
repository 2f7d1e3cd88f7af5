//go:build !wasip1

package host

func members() []Member { return Fake.Members }
