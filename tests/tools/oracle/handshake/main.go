// Command handshake prints the key exchange that a server negotiates with each kind of Go client.
//
//	handshake HOST:PORT
package main

import (
	"crypto/tls"
	"fmt"
	"os"
)

func main() {
	if len(os.Args) != 2 {
		fail("usage: handshake HOST:PORT")
	}
	for _, client := range []struct {
		name    string
		curves  []tls.CurveID
		version uint16
	}{
		{name: "default"},
		{name: "hybrid only", curves: []tls.CurveID{tls.X25519MLKEM768}},
		{name: "X25519 only", curves: []tls.CurveID{tls.X25519}},
		{name: "P-256 only", curves: []tls.CurveID{tls.CurveP256}},
		{name: "TLS 1.2", curves: []tls.CurveID{tls.X25519MLKEM768, tls.X25519}, version: tls.VersionTLS12},
	} {
		config := tls.Config{InsecureSkipVerify: true, CurvePreferences: client.curves, MaxVersion: client.version}
		connection, err := tls.Dial("tcp", os.Args[1], &config)
		if err != nil {
			fail(client.name + ": " + err.Error())
		}
		state := connection.ConnectionState()
		fmt.Printf("%s: %s, retried: %t\n", client.name, state.CurveID, state.HelloRetryRequest)
		connection.Close()
	}
}

func fail(text string) {
	fmt.Fprintln(os.Stderr, "handshake:", text)
	os.Exit(1)
}
