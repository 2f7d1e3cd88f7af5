package host

import "kuorum/sdk/internal/abi"

var httpErrors = [...]error{ErrHTTPDenied, ErrDNS, ErrConnect, ErrTLS, ErrTimeout, ErrHTTPTooLarge, ErrProtocol}

type requestStream struct{ handle uint32 }
type responseStream struct{ handle uint32 }

//go:wasmimport kuorum:policy/outbound-http@0.1.0 send
func importSend(grant, grantLen, method, methodLen, path, pathLen, headers, headersLen, body, bodyLen uint32, result abi.Cursor)

func send(request Request) (Response, error) {
	c := abi.Hold()
	defer abi.Release()
	g, m, p, h := lowerHead(request)
	b := abi.LowerBytes(request.Body)
	importSend(g.At, g.Len, m.At, m.Len, p.At, p.Len, h.At, h.Len, b.At, b.Len, c)
	if c.Case(4) == 1 {
		return Response{}, httpErrors[c.U8()]
	}
	return readResponse(&c), nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 granted-path
func importGrantedPath(grant, grantLen uint32, result abi.Cursor)

func grantedPath(grant string) (string, bool) {
	c := abi.Hold()
	defer abi.Release()
	g := abi.LowerText(grant)
	importGrantedPath(g.At, g.Len, c)
	path := c.OptionalBytes()
	return string(path), path != nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 upload
func importUpload(
	grant, grantLen, method, methodLen, path, pathLen, headers, headersLen uint32, hasLength bool, length int64, result abi.Cursor,
)

func upload(request Request, length int64) (*requestStream, error) {
	c := abi.Hold()
	defer abi.Release()
	g, m, p, h := lowerHead(request)
	importUpload(g.At, g.Len, m.At, m.Len, p.At, p.Len, h.At, h.Len, length >= 0, length, c)
	if err := streamError(&c); err != nil {
		return nil, err
	}
	return &requestStream{c.U32()}, nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 [method]request-body.write
func importWriteBody(handle, chunk, chunkLen uint32, result abi.Cursor)

func (s *requestStream) write(chunk []byte) error {
	c := abi.Hold()
	defer abi.Release()
	span := abi.LowerBytes(chunk)
	importWriteBody(s.handle, span.At, span.Len, c)
	return streamError(&c)
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 [method]request-body.finish
func importFinish(handle uint32, result abi.Cursor)

func (s *requestStream) finish() (Response, error) {
	c := abi.Hold()
	defer abi.Release()
	importFinish(s.handle, c)
	if err := streamError(&c); err != nil {
		return Response{}, err
	}
	return readResponse(&c), nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 [resource-drop]request-body
func importDropRequestBody(handle uint32)

func (s *requestStream) drop() { importDropRequestBody(s.handle) }

//go:wasmimport kuorum:policy/http-stream@0.1.0 download
func importDownload(grant, grantLen, method, methodLen, path, pathLen, headers, headersLen, body, bodyLen uint32, result abi.Cursor)

func download(request Request) (Response, *responseStream, error) {
	c := abi.Hold()
	defer abi.Release()
	g, m, p, h := lowerHead(request)
	b := abi.LowerBytes(request.Body)
	importDownload(g.At, g.Len, m.At, m.Len, p.At, p.Len, h.At, h.Len, b.At, b.Len, c)
	if err := streamError(&c); err != nil {
		return Response{}, nil, err
	}
	return readResponse(&c), &responseStream{c.U32()}, nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 [method]response-body.read
func importReadBody(handle, limit uint32, result abi.Cursor)

func (s *responseStream) read(buffer []byte) (int, error) {
	c := abi.Hold()
	defer abi.Release()
	importReadBody(s.handle, uint32(len(buffer)), c)
	if c.Case(4) == 1 {
		return 0, httpErrors[c.U8()]
	}
	return copy(buffer, c.Span().View()), nil
}

//go:wasmimport kuorum:policy/http-stream@0.1.0 [resource-drop]response-body
func importDropResponseBody(handle uint32)

func (s *responseStream) drop() { importDropResponseBody(s.handle) }

func lowerHead(request Request) (grant, method, path, headers abi.Span) {
	headers = abi.LowerList(request.Headers, 16, func(c *abi.Cursor, header Header) {
		c.PutText(header.Name)
		c.PutText(header.Value)
	})
	return abi.LowerText(request.Grant), abi.LowerText(request.Method), abi.LowerText(request.Path), headers
}

func readResponse(c *abi.Cursor) Response {
	return Response{Status: int(c.U16()), Headers: abi.List(c.Span(), 16, readHeader), Body: c.Bytes()}
}

func readHeader(c *abi.Cursor) Header { return Header{Name: c.Text(), Value: c.Text()} }

// Returns the error of a result<T, stream-error>, or moves to its value.
func streamError(c *abi.Cursor) error {
	if c.Case(4) == 0 {
		return nil
	}
	switch c.Case(4) {
	case 0:
		return httpErrors[c.U8()]
	case 1:
		return &StatusError{readResponse(c)}
	default:
		return ErrWrongLength
	}
}
