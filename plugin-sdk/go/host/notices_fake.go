//go:build !wasip1

package host

// Notice records a call of [RaiseNotice]. It exists only outside WebAssembly.
type Notice struct {
	Name     string
	Severity Severity
	Text     string
}

func raiseNotice(name string, severity Severity, text string) {
	Fake.Notices = append(Fake.Notices, Notice{name, severity, text})
}
