package main

import (
	"errors"
	"os"
	"runtime/pprof"
)

// withCPUProfile calls run, and writes a CPU profile of this process to the file BENCH_CPUPROFILE, if that is set.
func withCPUProfile(run func() error) error {
	path := os.Getenv("BENCH_CPUPROFILE")
	if path == "" {
		return run()
	}
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	if err = pprof.StartCPUProfile(file); err == nil {
		err = run()
		pprof.StopCPUProfile()
	}
	return errors.Join(err, file.Close())
}
