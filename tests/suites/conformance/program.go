// go_packages.py adds this file to a copy of k8s.io/apiserver, whose storage tests then run the `etcd` in PATH instead of an embedded one.

package testserver

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// program provides the parts of embed.Etcd that RunEtcd uses.
type program struct {
	Server *program
	url    string
	cmd    *exec.Cmd
	exited chan struct{}
	// The tests' certificate serves both the store and its clients.
	certificates []tls.Certificate
}

// startProgram passes on every setting that the tests make.
func startProgram(cfg *embed.Config) (*program, error) {
	client, peer := cfg.ListenClientUrls[0].String(), cfg.ListenPeerUrls[0].String()
	cmd := exec.Command("etcd",
		"--log-level=error",
		"--data-dir="+cfg.Dir,
		"--listen-client-urls="+client,
		"--advertise-client-urls="+client,
		"--listen-peer-urls="+peer,
		"--initial-advertise-peer-urls="+peer,
		"--initial-cluster="+cfg.InitialCluster,
		"--cert-file="+cfg.ClientTLSInfo.CertFile,
		"--key-file="+cfg.ClientTLSInfo.KeyFile,
		"--trusted-ca-file="+cfg.ClientTLSInfo.TrustedCAFile,
		fmt.Sprint("--unsafe-no-fsync=", cfg.UnsafeNoFsync),
		fmt.Sprint("--quota-backend-bytes=", cfg.QuotaBackendBytes),
		fmt.Sprint("--watch-progress-notify-interval=", cfg.WatchProgressNotifyInterval),
	)
	cmd.Stderr = os.Stderr
	started := &program{url: client, cmd: cmd, exited: make(chan struct{})}
	started.Server = started
	if cfg.ClientTLSInfo.CertFile != "" {
		certificate, err := tls.LoadX509KeyPair(cfg.ClientTLSInfo.CertFile, cfg.ClientTLSInfo.KeyFile)
		if err != nil {
			return nil, err
		}
		started.certificates = []tls.Certificate{certificate}
	}

	if err := cmd.Start(); err != nil {
		return nil, err
	}
	fmt.Fprintln(os.Stderr, "started the store at", client)
	go func() {
		defer close(started.exited)
		_ = cmd.Wait() // The tests notice an early exit, and Stop always causes an error here.
	}()
	return started, nil
}

// ReadyNotify returns a channel that is closed when the store is healthy.
func (p *program) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	go func() {
		for !p.isHealthy() {
			select {
			case <-p.exited:
				return
			case <-time.After(20 * time.Millisecond):
			}
		}
		close(ready)
	}()
	return ready
}

func (p *program) isHealthy() bool {
	config := &tls.Config{InsecureSkipVerify: true, Certificates: p.certificates}
	client := http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: config}}
	response, err := client.Get(p.url + "/health")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (p *program) Stop() {
	_ = p.cmd.Process.Kill() // It fails only if the process has exited.
	<-p.exited
}

func (p *program) Close() { p.Stop() }

// Err returns a channel that is closed without an error.
func (p *program) Err() <-chan error {
	none := make(chan error)
	close(none)
	return none
}

func (p *program) Cluster() *program { return p }

func (p *program) ClientURLs() []string { return []string{p.url} }
