package mongod

import (
	"fmt"
	"os"
	"strings"
	"syscall"
)

const (
	sharedMemory = "/dev/shm"
	memoryNeeded = 8 << 30 // for the data of two servers, and for all else that runs
	writable     = 2       // W_OK of access(2)
)

// memoryFolder is a folder whose files are in memory, "" if there is none with room.
func memoryFolder() string {
	var files syscall.Statfs_t
	if syscall.Statfs(sharedMemory, &files) != nil || syscall.Access(sharedMemory, writable) != nil {
		return ""
	}
	free := files.Bavail * uint64(files.Bsize)
	if min(free, memoryAvailable()) < memoryNeeded {
		return ""
	}
	return sharedMemory
}

// memoryAvailable counts what holds copies of files too, which is most of the memory on a
// machine that has worked for some hours: it is given up when it is needed.
func memoryAvailable() uint64 {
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
