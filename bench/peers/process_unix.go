//go:build unix

package main

import (
	"os"
	"os/user"
	"strconv"
	"syscall"
	"time"
)

// prepareServerUser returns the attributes of PostgreSQL's processes. PostgreSQL refuses to run as root, so if this
// process is root, the user nobody runs the server and becomes the owner of dir.
func prepareServerUser(dir string) (*syscall.SysProcAttr, error) {
	attributes := &syscall.SysProcAttr{Setsid: true} // Ctrl-C must reach only this process, which then stops the server
	if os.Getuid() != 0 {
		return attributes, nil
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		return nil, err
	}
	uid, _ := strconv.ParseUint(nobody.Uid, 10, 32)
	gid, _ := strconv.ParseUint(nobody.Gid, 10, 32)
	attributes.Credential = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	return attributes, os.Chown(dir, int(uid), int(gid))
}

// ownCPU returns the CPU time of this process.
func ownCPU() (time.Duration, error) {
	var own syscall.Rusage
	err := syscall.Getrusage(syscall.RUSAGE_SELF, &own)
	return time.Duration(own.Utime.Nano() + own.Stime.Nano()), err
}
