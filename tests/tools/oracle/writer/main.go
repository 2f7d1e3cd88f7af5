// Command writer puts five keys a second with etcd's own Go client, until it is killed. It prints a line for each put:
// "ok KEY" or "failed KEY: ERROR". It repeats no put.
//
//	writer ENDPOINT PREFIX [DIRECTORY]
//
// DIRECTORY has ca.crt, tls.crt and tls.key.
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	pause = 200 * time.Millisecond
	// Longer than any request may take, so that a slow one is not taken for a failed one.
	requestTimeout = 20 * time.Second
)

func main() {
	if len(os.Args) < 3 {
		fmt.Fprintln(os.Stderr, "usage: writer ENDPOINT PREFIX [DIRECTORY]")
		os.Exit(2)
	}
	client, err := connect(os.Args[1], os.Args[3:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "writer:", err)
		os.Exit(1)
	}
	for number := 0; ; number++ {
		key := fmt.Sprint(os.Args[2], number)
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		_, err := client.Put(ctx, key, "")
		cancel()
		if err != nil {
			fmt.Printf("failed %s: %v\n", key, err)
		} else {
			fmt.Println("ok", key)
		}
		time.Sleep(pause)
	}
}

func connect(endpoint string, directories []string) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()}
	for _, directory := range directories {
		files := transport.TLSInfo{
			TrustedCAFile: filepath.Join(directory, "ca.crt"),
			CertFile:      filepath.Join(directory, "tls.crt"),
			KeyFile:       filepath.Join(directory, "tls.key"),
		}
		var err error
		if config.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return clientv3.New(config)
}
