//go:build suites

// Package suites is never compiled. Its imports make `go mod tidy` pin what the tests of these packages need.
package suites

import (
	_ "k8s.io/apiserver/pkg/registry/generic/registry"
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/storagebackend/factory"
	_ "k8s.io/kubernetes/test/integration/apimachinery"
	_ "k8s.io/kubernetes/test/integration/apiserver"
	_ "k8s.io/kubernetes/test/integration/client"
	_ "k8s.io/kubernetes/test/integration/controlplane/transformation"
	_ "k8s.io/kubernetes/test/integration/etcd"
)
