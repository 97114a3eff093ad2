package mongod

import (
	"fmt"
	"os"
	"strings"
	"syscall"
)

const (
	sharedMemoryDir = "/dev/shm"
	minFreeMemory   = 8 << 30 // bytes for the data of two servers, with headroom for other processes
	accessWritable  = 2       // W_OK in access(2)
)

// tmpfsDir returns a writable in-memory directory with enough free space, or "" if there is none.
func tmpfsDir() string {
	var files syscall.Statfs_t
	if syscall.Statfs(sharedMemoryDir, &files) != nil || syscall.Access(sharedMemoryDir, accessWritable) != nil {
		return ""
	}
	free := files.Bavail * uint64(files.Bsize)
	if min(free, availableMemory()) < minFreeMemory {
		return ""
	}
	return sharedMemoryDir
}

// availableMemory returns MemAvailable in bytes, or 0 if unknown. Unlike free memory, it includes the
// reclaimable page cache, which fills most of the RAM on a busy machine.
func availableMemory() uint64 {
	info, err := os.ReadFile("/proc/meminfo")
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(info)) {
		var kib uint64
		if n, _ := fmt.Sscanf(line, "MemAvailable: %d kB", &kib); n == 1 {
			return kib << 10
		}
	}
	return 0
}
