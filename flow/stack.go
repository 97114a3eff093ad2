package flow

import "runtime"

// growStack grows the stack of a new goroutine while it has few frames to copy. Otherwise the stack grows deep inside
// the codec, several times for each run.
//
//go:noinline
func growStack() {
	var frame [5 << 10]byte
	runtime.KeepAlive(&frame)
}
