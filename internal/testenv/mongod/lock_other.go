//go:build !unix

package mongod

import "context"

func lock(context.Context, string) (func(), error) { return nil, errUnsupported }
