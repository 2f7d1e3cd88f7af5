// Refuses a value longer than the operator allows.
package main

import (
	"fmt"

	"kuorum/sdk/admission"
)

type lengths struct {
	ValueBytesMax uint32 `json:"value_bytes_max"`
}

func (l *lengths) Check(request admission.Request) (admission.Verdict, error) {
	for _, op := range request.Ops {
		if put, ok := op.(admission.Put); ok && put.ValueBytes > l.ValueBytesMax {
			message := fmt.Sprintf("a value is longer than %d bytes", l.ValueBytesMax)
			return admission.Deny(admission.InvalidArgument, message), nil
		}
	}
	return admission.Allow(), nil
}

func init() { admission.Register[lengths]() }

// Go requires main, but the host never calls it.
func main() {}
