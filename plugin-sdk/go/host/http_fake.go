//go:build !wasip1

package host

import (
	"regexp"
	"slices"
	"strings"
)

// Headers that only the host sets, or that would let a request exceed its grant. The list follows the Rust SDK's headers.rs.
var forbiddenHeader = regexp.MustCompile(`^(host|content-length|transfer-encoding|connection|keep-alive|te|` +
	`trailer|upgrade|expect|cookie|date|x-amz-(date|content-sha256|security-token)|` +
	`(proxy-|x-amz-copy-source|x-amz-acl|x-amz-grant-|x-http-method).*|.*-copy-source)$`)

type requestStream struct {
	request Request
	length  int64
}

type responseStream struct{ rest []byte }

func isDenied(request Request) bool {
	seen := map[string]bool{}
	for _, header := range request.Headers {
		name := strings.ToLower(header.Name)
		if seen[name] || forbiddenHeader.MatchString(name) {
			return true
		}
		seen[name] = true
	}
	return Fake.Server == nil
}

func send(request Request) (Response, error) {
	if isDenied(request) {
		return Response{}, ErrHTTPDenied
	}
	response, err := Fake.Server(request)
	response.Headers = slices.Clone(response.Headers)
	for i, header := range response.Headers {
		response.Headers[i].Name = strings.ToLower(header.Name)
	}
	return response, err
}

func sendStreamed(request Request) (Response, error) {
	response, err := send(request)
	if err == nil && response.Status >= 300 {
		return Response{}, &StatusError{response}
	}
	return response, err
}

func grantedPath(grant string) (string, bool) { return Fake.GrantedPaths[grant], true }

func upload(request Request, length int64) (*requestStream, error) {
	if isDenied(request) {
		return nil, ErrHTTPDenied
	}
	request.Body = nil
	return &requestStream{request, length}, nil
}

func (s *requestStream) write(chunk []byte) error {
	s.request.Body = append(s.request.Body, chunk...)
	if err := Fake.UploadError; err != nil && len(s.request.Body) > Fake.UploadErrorAfterBytes {
		Fake.UploadError = nil
		return err
	}
	if s.length >= 0 && int64(len(s.request.Body)) > s.length {
		return ErrWrongLength
	}
	return nil
}

func (s *requestStream) finish() (Response, error) {
	if int64(len(s.request.Body)) < s.length {
		return Response{}, ErrWrongLength
	}
	return sendStreamed(s.request)
}

func (*requestStream) drop() {}

func download(request Request) (Response, *responseStream, error) {
	if request.Method != "GET" && request.Method != "PROPFIND" {
		return Response{}, nil, ErrHTTPDenied
	}
	response, err := sendStreamed(request)
	return Response{Status: response.Status, Headers: response.Headers}, &responseStream{response.Body}, err
}

func (s *responseStream) read(buffer []byte) (int, error) {
	read := copy(buffer, s.rest)
	s.rest = s.rest[read:]
	return read, nil
}

func (*responseStream) drop() {}
