package flow

import (
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
)

const goexitMessage = "the workflow called runtime.Goexit"

// unwindingCause describes the panic or Goexit that is unwinding the caller's stack, or returns "" if there is none. It cannot use recover,
// which works only when a deferred function calls it directly, so it inspects the stack.
func unwindingCause() string {
	var pcs [64]uintptr
	stack := pcs[:runtime.Callers(2, pcs[:])]
	for i, pc := range stack {
		switch callerName(pc) {
		case "runtime.Goexit":
			return goexitMessage
		case "runtime.gopanic":
			return "panic at " + firstSiteOutsideRuntime(slices.Clone(stack[i:]))
		}
	}
	return ""
}

// callerNames caches callerName, because every call of a workflow inspects its stack.
var callerNames sync.Map

func callerName(returnAddress uintptr) string {
	name, ok := callerNames.Load(returnAddress)
	if !ok {
		name = runtime.FuncForPC(returnAddress - 1).Name()
		callerNames.Store(returnAddress, name)
	}
	return name.(string)
}

func firstSiteOutsideRuntime(stack []uintptr) string {
	for frames := runtime.CallersFrames(stack); ; {
		if frame, more := frames.Next(); !more || !strings.HasPrefix(frame.Function, "runtime.") {
			return fmt.Sprintf("%s:%d", filepath.Base(frame.File), frame.Line)
		}
	}
}
