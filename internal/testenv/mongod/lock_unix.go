//go:build unix

package mongod

import (
	"context"
	"errors"
	"os"
	"syscall"
	"time"
)

// lock waits until no other process has locked the file. The lock goes with this process.
func lock(ctx context.Context, path string) (unlock func(), err error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	for {
		err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if err == nil {
			return func() { _ = f.Close() }, nil
		}
		select {
		case <-ctx.Done():
			return nil, errors.Join(err, f.Close())
		case <-time.After(100 * time.Millisecond):
		}
	}
}
