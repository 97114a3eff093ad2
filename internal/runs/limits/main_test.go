package limits

import (
	"testing"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// epoch is a multiple of each unit to which the tests' starts are rounded.
var epoch = time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC)
