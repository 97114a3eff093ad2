package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestShowDoesNotIndentEveryLevelOfNestedState(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	nested := strings.Repeat("[", 3000) + "7" + strings.Repeat("]", 3000)
	_, err := s.setUpStore(t, mongostore.Config{}).Commit(t.Context(), &struct {
		mongostore.Header
		Value json.RawMessage
	}{mongostore.Header{ID: "x"}, json.RawMessage(nested)}, mongostore.Changes{})
	require.NoError(t, err)
	require.Regexp(t, `\n\.\.\. \d\d more lines`, s.requireRun(t, "show x", exitOK).out)
	s.requireRun(t, "show -json x", exitOK, nested)
}
