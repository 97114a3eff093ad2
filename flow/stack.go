package flow

import (
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
)

// growStack makes the runtime enlarge a new goroutine's stack now, while there are few frames to copy. Otherwise the runtime would have to
// copy the stack deep inside the codec, several times for each run.
//
//go:noinline
func growStack() {
	var frame [5 << 10]byte
	runtime.KeepAlive(&frame)
}

const goexitMessage = "the workflow called runtime.Goexit"

// unwindingCause describes the panic or Goexit that is unwinding the caller's stack, or returns "" if there is none. It cannot use recover,
// which works only when a deferred function calls it directly, so it inspects the stack.
func unwindingCause() string {
	var pcs [64]uintptr
	stack := pcs[:runtime.Callers(2, pcs[:])]
	for i, pc := range stack {
		switch runtime.FuncForPC(pc - 1).Name() {
		case "runtime.Goexit":
			return goexitMessage
		case "runtime.gopanic":
			return "panic at " + firstSiteOutsideRuntime(slices.Clone(stack[i:]))
		}
	}
	return ""
}

func firstSiteOutsideRuntime(stack []uintptr) string {
	for frames := runtime.CallersFrames(stack); ; {
		if frame, more := frames.Next(); !more || !strings.HasPrefix(frame.Function, "runtime.") {
			return fmt.Sprintf("%s:%d", filepath.Base(frame.File), frame.Line)
		}
	}
}
