package outbox_test

import (
	"os"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) {
	if os.Getenv(envBusURI) != "" {
		mongotest.RunAsChild(runBusProcess)
		return
	}
	if err := leaveOutReplicaSetTests(); err != nil {
		panic(err)
	}
	mongotest.Main(m)
}
