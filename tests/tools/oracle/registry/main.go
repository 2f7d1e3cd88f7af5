// Command registry serves an empty registry of container images on a free port of this machine, and prints its address. It
// ends with its input.
//
//	registry [NAME:PASSWORD]
//
// With a login, every call needs a token, which /token gives to this user alone.
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"

	"github.com/google/go-containerregistry/pkg/registry"
)

const token = "a-token"

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	address := listener.Addr().String()
	handler := registry.New(registry.Logger(log.New(io.Discard, "", 0)))
	if len(os.Args) > 1 {
		handler = guarded(handler, address, os.Args[1])
	}
	go func() { log.Fatal(http.Serve(listener, handler)) }()
	fmt.Println(address)
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
}

func guarded(images http.Handler, address, login string) http.Handler {
	paths := http.NewServeMux()
	paths.HandleFunc("/token", func(answer http.ResponseWriter, request *http.Request) {
		name, password, _ := request.BasicAuth()
		if name+":"+password != login || request.FormValue("service") != "images" || request.FormValue("scope") == "" {
			answer.WriteHeader(http.StatusUnauthorized)
			return
		}
		fmt.Fprintf(answer, `{"token":%q}`, token)
	})
	paths.HandleFunc("/", func(answer http.ResponseWriter, request *http.Request) {
		if request.Header.Get("Authorization") != "Bearer "+token {
			wanted := fmt.Sprintf(`Bearer realm="http://%s/token",service="images",scope="repository:any:pull,push"`, address)
			answer.Header().Set("WWW-Authenticate", wanted)
			answer.WriteHeader(http.StatusUnauthorized)
			return
		}
		images.ServeHTTP(answer, request)
	})
	return paths
}
