package main

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/mutation"
)

func TestMutantsWithoutRecordsKeepTheirRows(t *testing.T) {
	t.Parallel()
	line := func(name, test string, caught bool) string {
		return fmt.Sprintf(`{"mutant":%q,"test":%q,"caught":%t,"seconds":1.5}`+"\n", name, test, caught)
	}
	kept, missed, rerun := mutation.Edits[0].Rule, mutation.Edits[2].Rule, mutation.Edits[len(mutation.Edits)-1].Rule
	generate := newPage(t)
	generate(sampleRecords + line(kept, "TestA/b", true) + line(missed, "TestB", false) + line(rerun, "TestC", false) + line("removed", "TestD", true))

	text := generate(line(rerun, "TestE", true))
	require.Contains(t, text, "| "+kept+" | `TestA/b` |\n")
	require.Contains(t, text, "| "+missed+" | **not caught** |\n")
	require.Contains(t, text, "| "+rerun+" | `TestE` |\n")
	require.NotContains(t, text, "removed")
	require.Contains(t, text, "The tests caught 2 of 3 injected bugs.")
	require.Contains(t, text, "| server kills |")

	text = generate(`{"fault":"kill","kind":"server-kill","injected":1}`)
	require.Contains(t, text, "| "+rerun+" | `TestE` |\n")
	require.Contains(t, text, "The tests caught 2 of 3 injected bugs.")
}
