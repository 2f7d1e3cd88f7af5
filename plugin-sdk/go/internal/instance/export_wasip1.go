package instance

import (
	"errors"
	"reflect"
	"runtime/debug"

	"kuorum/sdk"
	"kuorum/sdk/internal/abi"
)

// With Go's own limit of 1 GB, an endless recursion spends all fuel on copying its stack, and is reported like an endless loop.
const stackBytesMax = 128 << 10

func init() { debug.SetMaxStack(stackBytesMax) }

// The cursor of [Answer]. A local one would be allocated in each call.
var answer abi.Cursor

// Answer calls the plugin, and returns the address of a result<T, failure> with this alignment. The export must have read all
// its arguments, since the arena is reused from here on.
func Answer[T any](align abi.Cursor, call func() (T, error), write func(*abi.Cursor, T)) abi.Cursor {
	var value T
	abi.Release()
	err := Guard(func() (err error) {
		value, err = call()
		return err
	})
	result := abi.Hold()
	answer = result
	if err != nil {
		answer.PutCase(align, 1)
		putFailure(&answer, err)
		return result
	}
	answer.PutCase(align, 0)
	write(&answer, value)
	return result
}

// Confirm is [Answer] for a result<_, failure>.
func Confirm(call func() error) abi.Cursor {
	return Answer(4, func() (any, error) { return nil, call() }, func(*abi.Cursor, any) {})
}

func putFailure(c *abi.Cursor, err error) {
	var failure *sdk.Failure
	if !errors.As(err, &failure) {
		failure = &sdk.Failure{Kind: sdk.KindPermanent}
	}
	c.PutCase(4, uint8(failure.Kind))
	c.PutText(err.Error())
	c.PutMilliseconds(failure.RetryAfter)
}

//go:wasmexport kuorum:policy/lifecycle@0.1.0#validate-config
func validateConfig(at, length uint32) abi.Cursor {
	config := abi.Span{At: at, Len: length}.Text()
	var found []sdk.FieldError
	abi.Release()
	err := Guard(func() error {
		if registered == nil {
			return errUnregistered
		}
		found = Parse(reflect.New(registered).Interface(), config)
		return nil
	})
	if err != nil {
		found = []sdk.FieldError{{Path: ".", Message: err.Error()}}
	}
	result := abi.Hold()
	c := result
	c.PutBool(len(found) > 0)
	c.PutSpan(abi.LowerList(found, 16, func(c *abi.Cursor, mistake sdk.FieldError) {
		c.PutText(mistake.Path)
		c.PutText(mistake.Message)
	}))
	return result
}

//go:wasmexport kuorum:policy/lifecycle@0.1.0#configure
func configure(at, length uint32) abi.Cursor {
	config := abi.Span{At: at, Len: length}.Text()
	return Confirm(func() error {
		if registered == nil {
			return errUnregistered
		}
		configured = reflect.New(registered).Interface()
		return Configure(configured, config)
	})
}

var errUnregistered = errors.New("no plugin is registered: call Register in func init, because main never runs")
