//go:build !linux

package main

import "time"

// sleeper uses time.Sleep, because only Linux has timerfd.
type sleeper struct{}

func newSleeper() (*sleeper, error) { return &sleeper{}, nil }

func (*sleeper) sleepUntil(due time.Time) { time.Sleep(time.Until(due)) }

func (*sleeper) close() {}
