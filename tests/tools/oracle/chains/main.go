// Command chains generates certificate chains from a seed, and shows them to a server.
//
//	chains generate DIR SEED COUNT   writes roots.pem, revoked.crl and chains.json
//	chains dial DIR HOST:PORT        prints one verdict for each chain, and then the CAs that the server names
//
// The seed decides everything but the key material and the current time.
package main

import (
	"bufio"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// A server that has not decided by then hangs.
const verdictWithin = time.Minute

// A chain is what one client sends, with its key in PKCS#8.
type chain struct {
	Story        string
	Certificates [][]byte
	Key          []byte
	Version      uint16
}

func main() {
	switch arguments := os.Args[1:]; {
	case len(arguments) == 4 && arguments[0] == "generate":
		generate(arguments[1], must(strconv.ParseUint(arguments[2], 10, 64)), must(strconv.Atoi(arguments[3])))
	case len(arguments) == 3 && arguments[0] == "dial":
		dialAll(arguments[1], arguments[2])
	default:
		check(errors.New("usage: chains generate DIR SEED COUNT | chains dial DIR HOST:PORT"))
	}
}

func dialAll(dir, address string) {
	var chains []chain
	check(json.Unmarshal(must(os.ReadFile(filepath.Join(dir, "chains.json"))), &chains))
	var named [][]byte
	for _, one := range chains {
		own := tls.Certificate{Certificate: one.Certificates, PrivateKey: must(x509.ParsePKCS8PrivateKey(one.Key))}
		verdict := dial(address, &tls.Config{
			InsecureSkipVerify: true,
			MaxVersion:         one.Version,
			GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
				named = request.AcceptableCAs
				return &own, nil
			},
		})
		fmt.Printf("%s %s\n", verdict, one.Story)
	}
	seen, digest := map[string]bool{}, sha256.New()
	for _, name := range named {
		if !seen[string(name)] {
			seen[string(name)] = true
			digest.Write(name)
		}
	}
	fmt.Printf("named %d CAs, %x\n", len(seen), digest.Sum(nil))
}

// dial asks for a page, because a server may refuse a client after the handshake has ended on the client's side.
func dial(address string, config *tls.Config) string {
	socket := must(net.DialTimeout("tcp", address, verdictWithin))
	defer socket.Close()
	check(socket.SetDeadline(time.Now().Add(verdictWithin)))
	connection := tls.Client(socket, config)
	status := ""
	_, err := connection.Write([]byte("GET /version HTTP/1.0\r\n\r\n"))
	if err == nil {
		status, err = bufio.NewReader(connection).ReadString('\n')
	}
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		check(err)
	case err == nil && !strings.Contains(status, " 200 "):
		check(errors.New(status))
	case err == nil:
		return "accepted"
	}
	return "refused"
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "chains:", err)
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
