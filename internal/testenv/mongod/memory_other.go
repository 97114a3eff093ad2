//go:build !linux

package mongod

func tmpfsDir() string { return "" }
