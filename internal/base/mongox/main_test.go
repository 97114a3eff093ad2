package mongox_test

import (
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }
