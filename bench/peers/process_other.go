//go:build !unix

package main

import (
	"errors"
	"syscall"
	"time"
)

var errNeedsUnix = errors.New("the benchmark runs only on Unix")

func prepareServerUser(string) (*syscall.SysProcAttr, error) { return nil, errNeedsUnix }

func ownCPU() (time.Duration, error) { return 0, errNeedsUnix }
