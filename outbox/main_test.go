package outbox_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) {
	if os.Getenv(envBusURI) != "" {
		if err := runBusProcess(); err != nil {
			fmt.Fprintln(os.Stderr, "bus process:", err)
			os.Exit(1)
		}
		return
	}
	if err := leaveOutReplicaSetTests(); err != nil {
		panic(err)
	}
	mongotest.Main(m)
}
