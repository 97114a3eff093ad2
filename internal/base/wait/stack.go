package wait

import "runtime"

// GrowStack makes the runtime enlarge a new goroutine's stack now, while there are few frames to copy. Otherwise the
// runtime would copy the stack several times, deep inside a codec or the driver.
//
//go:noinline
func GrowStack() {
	var frame [9 << 10]byte
	runtime.KeepAlive(&frame)
}
