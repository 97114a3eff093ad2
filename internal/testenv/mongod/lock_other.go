//go:build !unix

package mongod

import "context"

func lockFile(context.Context, string) (func(), error) { return nil, errUnsupported }
