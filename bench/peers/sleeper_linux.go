package main

import (
	"os"
	"syscall"
	"time"
	"unsafe"
)

// sleeper sleeps on a timerfd, because time.Sleep can be a millisecond late in an idle process. Unlike nanosleep, a read of
// the timerfd waits in Go's network poller, so it does not keep a processor from the benchmark's goroutines.
type sleeper struct {
	fd    uintptr
	timer *os.File
}

func newSleeper() (*sleeper, error) {
	const clockMonotonic = 1
	fd, _, errno := syscall.RawSyscall(syscall.SYS_TIMERFD_CREATE, clockMonotonic, syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	if errno != 0 {
		return nil, os.NewSyscallError("timerfd_create", errno)
	}
	return &sleeper{fd, os.NewFile(fd, "timerfd")}, nil
}

func (s *sleeper) sleepUntil(due time.Time) {
	left := time.Until(due)
	if left <= 0 { // zero would disarm the timer
		return
	}
	spec := struct{ interval, value syscall.Timespec }{value: syscall.NsecToTimespec(int64(left))}
	_, _, errno := syscall.RawSyscall6(syscall.SYS_TIMERFD_SETTIME, s.fd, 0, uintptr(unsafe.Pointer(&spec)), 0, 0, 0)
	if errno == 0 {
		var expirations [8]byte
		_, _ = s.timer.Read(expirations[:])
	}
	time.Sleep(time.Until(due)) // returns at once unless the timer has failed
}

func (s *sleeper) close() { _ = s.timer.Close() }
