package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func encodeUTF16(order binary.AppendByteOrder, text string) string {
	var data []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		data = order.AppendUint16(data, unit)
	}
	return string(data)
}

// Trimming such a character would apply the command to another execution.
func TestParseIDsKeepsInvisibleCharactersOfAnID(t *testing.T) {
	t.Parallel()
	want := []string{"order-1\u200e", "\u200dorder-1", "🏴\U000e0067\U000e007f"}
	ids, err := parseIDs([]byte(strings.Join(want, "\n")))
	require.NoError(t, err)
	require.Equal(t, want, ids)
}

func TestUnusableListOfIDsIsRejected(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	whole := encodeUTF16(binary.LittleEndian, "\ufeffa\r\norder-12")
	for text, want := range map[string]string{
		"a\n\n\xff":                          "line 3, column 1: invalid UTF-8",
		"\ufeffa\nb\xff":                     "line 2, column 2: invalid UTF-8",
		whole[:len(whole)-1]:                 "line 2 of standard input has U+0000 or U+FFFD",
		strings.Repeat("a\n", maxStdinIDs+1): "at most 1000000 IDs",
	} {
		_, err := parseIDs([]byte(text))
		require.ErrorContains(t, err, want)
	}
}

func TestInterruptWhileReadingIDs(t *testing.T) {
	t.Parallel()
	r, w := io.Pipe()
	defer func() { require.NoError(t, w.Close()) }()
	ctx, cancel := context.WithCancel(t.Context())
	stderr := &mongotest.LogBuffer{OnWrite: func(string) { cancel() }}
	env := processEnvironment{stdin: r, stdinIsTerminal: true, stderr: stderr, getenv: func(string) string { return "" }}
	require.Equal(t, exitInterrupted, run(ctx, env, []string{"bury", "-"}))
	require.Contains(t, stderr.String(), "end with Ctrl-D")
}

func TestEmptyInputChangesNothing(t *testing.T) {
	t.Parallel()
	for _, c := range subcommands {
		if c.maxArgs < 0 {
			(&fixture{stdin: "\ufeff\r\n \n"}).requireRun(t, c.name+" - -yes", exitNotFound, "standard input has no IDs, so nothing was changed")
		}
	}
}

func TestEntriesOfAnExecutionAreReadOnce(t *testing.T) {
	t.Parallel()
	var all []pendingOrDeadEntry
	for i := range 100 {
		all = append(all, pendingOrDeadEntry{ID: fmt.Sprint("outbox:o:", i)})
	}
	var cache entryCache
	reads := 0
	for _, want := range all {
		e, found, err := cache.find(want.ID, func(string) ([]pendingOrDeadEntry, error) { reads++; return all, nil })
		require.NoError(t, err)
		require.True(t, found)
		require.Equal(t, want, e)
	}
	require.Equal(t, 1, reads)
}

func TestIDsArePipedBetweenCommands(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	const id, entries = "it's\n1", defaultRowLimit + 1
	commit(t, store, order{Header: mongostore.Header{ID: id}}, changesEmittingTo(strings.Fields(strings.Repeat("mailer ", entries))...))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.NoError(t, store.Retry(t.Context(), leases[0], 0, errors.New("refused")))
	require.Equal(t, `"it's\n1"`+"\n", s.run(t, "list", "-ids").out)

	s.stdin = s.run(t, "stuck", "-ids").out
	for i := 2; i <= entries; i++ {
		s.stdin += formatIDLine(fmt.Sprintf("outbox:%s:%d", id, i)) + "\r\n"
	}
	s.requireDryRunThenChange(t, entries, "bury", "-", "-cause", "Gateway Timeout")
	s.requireRun(t, "requeue -cause “Timeout” -yes", exitNotFound)
	s.requireRun(t, "requeue -all -execution=", exitUsage, "-execution must not be empty")

	s.stdin = s.run(t, "dead", "-ids").out
	s.requireRun(t, "requeue -yes -- -", exitNotFound, "dead letter - not found")
	s.requireRun(t, "show -", exitNotFound, "execution - not found")
	s.requireDryRunThenChange(t, entries, "requeue", "-")
}

func TestLineChangesOnlyTheItemThatItNames(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newStoreFixture(t)
	similar := []string{"order-7 ", "\ufefforder-7", "order-7\r", `"order-7"`, "'order-7'", "\torder-7"}
	for _, id := range append(similar, "order-7") {
		commit(t, s.store, order{Header: mongostore.Header{ID: id}}, mongostore.Changes{})
	}
	s.stdin = "order-7\norder-7 \n"
	s.requireRun(t, "delete - -yes", exitUsage, "line 2 of standard input starts or ends with a space")
	for _, id := range similar {
		s.stdin = formatIDLine(id) + "\r\n"
		s.requireRun(t, "delete - -yes", exitOK, "1 of 1")
	}
	require.Equal(t, "order-7\n", s.run(t, "list", "-ids").out)
	s.stdin = encodeUTF16(binary.LittleEndian, "\ufefforder-7\r\n")
	s.requireRun(t, "delete - -yes", exitOK, "1 of 1")
}
