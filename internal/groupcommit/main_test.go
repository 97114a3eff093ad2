package groupcommit

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(req *testing.M) { goleak.VerifyTestMain(req) }
