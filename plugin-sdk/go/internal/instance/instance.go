// Package instance owns the one plugin value of a component: its type, its configuration, and the calls into it.
package instance

import (
	"fmt"
	"os"
	"reflect"
	"runtime"
	"strings"

	"kuorum/sdk"
)

const (
	// The host keeps 1 KiB of a failure. Both limits leave room for the other part.
	panicLettersMax  = 300
	failureFramesMax = 6
	// The log takes 90 printed lines a second.
	loggedFramesMax = 40
)

var (
	registered reflect.Type
	configured any
)

// Register names the plugin's type. All kinds of a component share one configuration, and so one type.
func Register[T any]() {
	plugin := reflect.TypeFor[T]()
	if registered != nil && registered != plugin {
		panic(fmt.Sprintf("both %v and %v are registered, but one type must implement all kinds", registered, plugin))
	}
	registered = plugin
}

// As returns the configured plugin as the interface of a kind.
func As[Kind any]() Kind {
	plugin, ok := configured.(Kind)
	if !ok {
		panic(fmt.Sprintf("%T does not implement %v, whose package is imported", configured, reflect.TypeFor[Kind]()))
	}
	return plugin
}

// Guard runs code of the plugin, and turns a panic into an internal failure.
func Guard(call func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			frames := pluginFrames()
			fmt.Fprintf(os.Stderr, "panic: %v\n  %s\n", value, strings.Join(frames, "\n  "))
			top := strings.Join(frames[:min(len(frames), failureFramesMax)], ", ")
			err = sdk.Internal(fmt.Sprintf("panic: %.*s, %s", panicLettersMax, fmt.Sprint(value), top))
		}
	}()
	return call()
}

// The stack, without the frames of the runtime and the SDK.
func pluginFrames() (lines []string) {
	counters := make([]uintptr, loggedFramesMax)
	frames := runtime.CallersFrames(counters[:runtime.Callers(0, counters)])
	for frame, _ := frames.Next(); frame.PC != 0; frame, _ = frames.Next() {
		if !strings.HasPrefix(frame.Function, "runtime.") && !isOfSDK(frame) {
			lines = append(lines, fmt.Sprintf("at %s (%s:%d)", frame.Function, frame.File, frame.Line))
		}
	}
	return lines
}

// The wrapper of an export has the export's name.
func isOfSDK(frame runtime.Frame) bool {
	return strings.HasPrefix(frame.Function, "kuorum/sdk/") || strings.HasPrefix(frame.Function, "kuorum:policy/")
}
