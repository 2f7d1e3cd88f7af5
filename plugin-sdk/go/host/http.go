package host

import (
	"io"
	"io/fs"
	"strconv"
	"strings"
	"time"

	"kuorum/sdk"
)

// UnknownLength makes an [Upload] chunked.
const UnknownLength = -1

// The retry delay after a network error, as in the Rust SDK.
const networkRetry = 5 * time.Second

// The errors of HTTP calls, besides [StatusError].
var (
	ErrHTTPDenied   = sdk.Permanent("a request that no grant covers")
	ErrHTTPTooLarge = sdk.Permanent("a request or an answer is larger than the host hands over")
	ErrWrongLength  = sdk.Permanent("a body has another length than was announced")
	ErrDNS          = sdk.Transient("the name of the server can't be resolved", networkRetry)
	ErrConnect      = sdk.Transient("no connection to the server", networkRetry)
	ErrTLS          = sdk.Transient("TLS with the server fails", networkRetry)
	ErrTimeout      = sdk.Transient("the server does not answer in time", networkRetry)
	ErrProtocol     = sdk.Transient("the server does not speak HTTP", networkRetry)
)

// Request goes to a server that is granted to a backup target. The host adds the credentials.
type Request struct {
	Grant   string
	Method  string
	Path    string // the whole path, which begins with GrantedPath
	Headers []Header
	Body    []byte
}

// Header is one field of a request or a response.
type Header struct{ Name, Value string }

// Response is a server's answer. Redirects are not followed.
type Response struct {
	Status  int
	Headers []Header
	Body    []byte
}

// Header returns the first value under a name in any case, or an empty string.
func (r Response) Header(name string) string {
	for _, header := range r.Headers {
		if strings.EqualFold(header.Name, name) {
			return header.Value
		}
	}
	return ""
}

// Err returns a [StatusError] unless the status is 2xx.
func (r Response) Err() error {
	if r.Status/100 == 2 {
		return nil
	}
	return &StatusError{r}
}

// StatusError is a response that refuses a request.
type StatusError struct{ Response }

func (e *StatusError) Error() string { return "the server answers " + strconv.Itoa(e.Status) }

// Unwrap makes the error transient if the server is busy, full or broken.
func (e *StatusError) Unwrap() error {
	if e.Status == 408 || e.Status == 423 || e.Status == 429 || e.Status >= 500 {
		return sdk.Transient(e.Error(), networkRetry)
	}
	return sdk.Permanent(e.Error())
}

// GrantedPath returns the path of a grant's URL, percent-encoded and without a final slash.
func GrantedPath(grant string) (path string, ok bool) { return grantedPath(grant) }

// Send waits for a response of any status, up to 4 MiB. To retry, send the same request again: the host backs off first.
func Send(request Request) (Response, error) { return send(request) }

// Upload starts a request whose body has this length, or [UnknownLength]. The body begins with request.Body. The stream outlives
// the call of the plugin. A status of 300 or more is a [StatusError], which may come from any write.
func Upload(request Request, length int64) (*RequestBody, error) {
	stream, err := upload(request, length)
	if err != nil {
		return nil, err
	}
	body := &RequestBody{stream}
	if _, err := body.Write(request.Body); err != nil {
		return nil, err
	}
	return body, nil
}

// RequestBody is the stream of an [Upload]. Any error closes it.
type RequestBody struct{ stream *requestStream }

func (b *RequestBody) Write(content []byte) (int, error) {
	if b.stream == nil {
		return 0, fs.ErrClosed
	}
	written, err := writeChunks(content, b.stream.write)
	if err != nil {
		b.Close()
	}
	return written, err
}

// Finish ends the body, waits for the response and closes the stream.
func (b *RequestBody) Finish() (Response, error) {
	if b.stream == nil {
		return Response{}, fs.ErrClosed
	}
	defer b.Close()
	return b.stream.finish()
}

// Commit is Finish without the response. With it, the stream is a backuptarget.BlobWriter.
func (b *RequestBody) Commit() error {
	_, err := b.Finish()
	return err
}

// Close breaks the connection, unless the upload is finished. It never fails, and may be repeated.
func (b *RequestBody) Close() error {
	if b.stream != nil {
		b.stream.drop()
		b.stream = nil
	}
	return nil
}

// Download sends a GET or a PROPFIND, and returns the body of the response as a stream. Close it: only four streams can be open.
// A status of 300 or more is a [StatusError].
func Download(request Request) (Response, io.ReadCloser, error) {
	response, stream, err := download(request)
	if err != nil {
		return Response{}, nil, err
	}
	return response, &responseBody{stream}, nil
}

type responseBody struct{ stream *responseStream }

func (b *responseBody) Read(buffer []byte) (int, error) {
	if b.stream == nil {
		return 0, fs.ErrClosed
	}
	if len(buffer) == 0 {
		return 0, nil
	}
	read, err := b.stream.read(buffer[:min(len(buffer), chunkBytesMax)])
	if read == 0 && err == nil {
		return 0, io.EOF
	}
	return read, err
}

func (b *responseBody) Close() error {
	if b.stream != nil {
		b.stream.drop()
		b.stream = nil
	}
	return nil
}
