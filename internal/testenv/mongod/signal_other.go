//go:build !unix

package mongod

// Supported reports whether this platform can run a supervised mongod.
const Supported = false

func killProcess(int) error   { return errUnsupported }
func pauseProcess(int) error  { return errUnsupported }
func resumeProcess(int) error { return errUnsupported }
