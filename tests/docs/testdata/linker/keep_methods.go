package main

import (
	"os"
	"reflect"
)

// This lookup makes the linker keep all exported methods, including those that main does not call.
func init() { reflect.TypeFor[order]().MethodByName(os.Args[0]) }
