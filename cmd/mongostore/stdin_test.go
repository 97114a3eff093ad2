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
	"github.com/execstore/mongostore/internal/base/shellword"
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

func TestParseIDs(t *testing.T) {
	t.Parallel()
	want := []string{"o-1", "a b", "it's", " x ", "a\nb'\\\u202eé", "😀", `say "hi"`, "-", strings.Repeat("long ", 20_000)}
	var printed string
	for _, id := range want {
		printed += "\r\n  " + shellword.Quote(id) + "\t\r\n"
	}
	for _, text := range []string{
		printed, "\ufeff" + printed, strings.ReplaceAll(printed, "\r", ""), strings.ReplaceAll(printed, "\n", ""),
		encodeUTF16(binary.LittleEndian, "\ufeff"+printed), encodeUTF16(binary.BigEndian, "\ufeff"+printed),
	} {
		ids, err := parseIDs([]byte(text))
		require.NoError(t, err)
		require.Equal(t, want, ids)
	}
	ids, err := parseIDs([]byte("a b\nit's\n\ufeff\"json\\u00e9\""))
	require.NoError(t, err)
	require.Equal(t, []string{"a b", "it's", "jsoné"}, ids)

	for text, want := range map[string]string{
		"a\n\n\xff": "line 3, column 1: invalid UTF-8", encodeUTF16(binary.LittleEndian, "a\n"): "is not text",
		"'a b'  for mailer": "not one quoted ID", `"a`: "not one quoted ID", "''": "not one quoted ID",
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
	require.Equal(t, shellword.Quote(id)+"\n", s.run(t, "list", "-ids").out)

	s.stdin = s.run(t, "stuck", "-ids").out
	for i := 2; i <= entries; i++ {
		s.stdin += shellword.Quote(fmt.Sprintf("outbox:%s:%d", id, i)) + "\r\n"
	}
	s.requireDryRunThenChange(t, entries, "bury", "-", "-cause", "Gateway Timeout")
	s.requireRun(t, "dead -cause gateway", exitOK, "-cause is case-sensitive, and must be a part of the error (did you mean Gateway?)")
	s.requireRun(t, "requeue -cause “Timeout” -yes", exitNotFound, "did you mean Timeout?", "typographic quotes")
	s.requireRun(t, "dead -execution it", exitOK, "no execution has the ID it\n")
	s.requireRun(t, "requeue -all -execution=", exitUsage, "-execution must not be empty")

	s.stdin = s.run(t, "dead", "-ids").out
	s.requireRun(t, "requeue -yes -- -", exitNotFound, "dead letter - not found")
	s.requireRun(t, "show -", exitNotFound, "execution - not found")
	s.requireDryRunThenChange(t, entries, "requeue", "-")
}

func TestLineThatIsAStoredIDIsNotReadAsAnother(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newStoreFixture(t)
	commit(t, s.store, order{Header: mongostore.Header{ID: "order-7"}}, mongostore.Changes{})
	for input, id := range map[string]string{
		"order-7 \n": "order-7 ", "\ufefforder-7\n": "\ufefforder-7", "\ufefforder-7 \r\n": "order-7 ", "order-7\r\n": "order-7\r",
		`"order-7"`: `"order-7"`, encodeUTF16(binary.LittleEndian, "\ufeff\torder-7\r\n"): "\torder-7",
	} {
		commit(t, s.store, order{Header: mongostore.Header{ID: id}}, mongostore.Changes{})
		s.stdin = input
		s.requireRun(t, "delete - -yes", exitUsage, "is ambiguous", shellword.Quote(id))
		s.stdin = shellword.Quote(id) + "\r\n"
		s.requireRun(t, "delete - -yes", exitOK, "1 of 1")
	}
	s.stdin = "\ufefforder-7 \r\n"
	s.requireRun(t, "delete - -yes", exitOK, "1 of 1")
}

func TestAmbiguousLineStopsChangesOfRunsAndDeliveries(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := newFlowFixture(t, mongostore.Config{}, "")
	runs.start(t, "r", "r ")
	runs.stdin = "r \n"
	for _, line := range []string{"terminate -", "cancel -", "signal - approval", "discard-signals - approval", "resume -", "delete -flow -"} {
		runs.requireRun(t, line+" -yes", exitUsage, "is ambiguous")
	}
	events := newFixture(t, mongotest.ReplicaSet(t))
	publish(t, events.setUpOutbox(t), "", "e", "e ")
	events.stdin = "mailer:e \n"
	for _, name := range []string{"bury", "discard", "requeue", "interrupt"} {
		events.requireRun(t, name+" -outbox - -yes", exitUsage, "is ambiguous")
	}
}
