//go:build suites

// Package suites is never compiled. Its imports make `go mod tidy` pin what the tests of these packages need.
package suites

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
	_ "go.etcd.io/etcd/tests/v3/robustness"
)
