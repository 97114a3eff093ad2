package main

import (
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/shellword"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// runInShell runs a script in an empty home directory, and returns its output.
func runInShell(t *testing.T, shell, locale, script string) string {
	t.Helper()
	if _, err := exec.LookPath(shell); err != nil {
		t.Skip(err)
	}
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(dir+"/script", []byte(script), 0o600))
	cmd := exec.CommandContext(t.Context(), shell, "script")
	cmd.Dir, cmd.Env = dir, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "LC_ALL=" + locale, "TERM=dumb"}
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

// awkwardIDs returns fixed and random IDs. The only command in them is echo.
func awkwardIDs(t *testing.T) []string {
	t.Helper()
	ids := []string{
		`a\'; echo SECOND; #`, "b'; echo SECOND; #\t", "=ls", "%self", "a==ls", "~", `a\`, `a\\b`, `a\b`, "a\n", "\n\n", "a\x00b", "-\t", "\t1",
		"`; echo SECOND; #", "$(echo SECOND)", "(echo SECOND)", "{a,b}", "日本", "a\u202eb", "\uf600", "%s\t", "$'a'",
	}
	random := rand.New(rand.NewPCG(mongotest.SeedOr(t, 1), 0))
	parts := append(strings.Split("''\\\\\"`$(){}[]*?!#~=%^&|;:,@+- \t\n\r\x00\x1b\x7f07né\u00a0\u202e😀", ""), "; echo SECOND; ")
	for range mongotest.Scale(t, 1000, 100) {
		id := ""
		for range 1 + random.IntN(6) {
			id += parts[random.IntN(len(parts))]
		}
		ids = append(ids, id)
	}
	return ids
}

func TestPrintedIDIsOneWordInEveryShell(t *testing.T) {
	t.Parallel()
	ids := append(awkwardIDs(t), "", strings.Repeat("x", maxShownIDBytes+1))
	var script strings.Builder
	for _, id := range ids {
		script.WriteString(`printf '%s\000' ` + shellQuoteID(id) + "\n")
	}
	ids[len(ids)-1] = strings.Repeat("x", maxShownIDBytes) + "... (1001 bytes)"
	for _, shell := range []string{"bash", "zsh", "fish", "dash"} {
		for _, locale := range []string{"C", "C.UTF-8"} {
			t.Run(shell+"/"+locale, func(t *testing.T) {
				t.Parallel()
				words := strings.Split(runInShell(t, shell, locale, script.String()), "\x00")
				for i, id := range ids {
					require.Equal(t, id, shellword.Restore(words[i]), shellQuoteID(id))
				}
				require.Equal(t, []string{""}, words[len(ids):])
			})
		}
	}
}

// Messages put backquotes around a command, and users copy those too.
func TestSuggestedCommandIsInertWithItsBackquotes(t *testing.T) {
	t.Parallel()
	script := "mongostore() { [ $# = 2 ] || echo $# words >&2; }\n"
	for _, id := range append(awkwardIDs(t), "mongodb://a;", "mongodb://a\tb", "mongodb:' b") {
		if !strings.HasPrefix(id, "-") {
			script += redactURIs((&app{}).suggest("show", id)) + "\n"
		}
	}
	for _, shell := range []string{"bash", "zsh", "dash"} {
		t.Run(shell, func(t *testing.T) {
			t.Parallel()
			require.Empty(t, runInShell(t, shell, "C.UTF-8", script))
		})
	}
}

func TestQuotingStaysReadable(t *testing.T) {
	t.Parallel()
	for id, want := range map[string]string{
		"outbox:order-1:12": "outbox:order-1:12", "a=b": "a=b", "a b": "'a b'", "it's": `'it'\''s'`, `dir\file`: `'dir\file'`, "日本": "'日本'",
		"é b\tc": `"$(printf 'é b\tc')"`,
	} {
		require.Equal(t, want, shellQuoteID(id))
	}
	require.Less(t, len(shellQuoteID(strings.Repeat("\x1b", 1<<20))), 5000)
}

func TestWrappingKeepsCommandsAndIDsWhole(t *testing.T) {
	t.Parallel()
	for _, word := range []string{"`mongostore requeue -all -yes -db shop`.", shellword.Quote("it's a  b"), shellword.Quote("a  b\tc")} {
		require.Contains(t, wrapText("the run's "+strings.Repeat("a", 60)+" "+word+" isn't split", ""), "\n"+word+" isn't")
	}
}

func TestPastedIDWithFinalNewlineSelectsItsExecution(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	for _, id := range []string{"a", "a\n"} {
		commit(t, store, order{Header: mongostore.Header{ID: id}}, mongostore.Changes{})
	}
	pasted := runInShell(t, "dash", "C", "printf %s "+shellQuoteID("a\n"))
	require.Contains(t, s.run(t, "show", "-json", pasted).out, `"id":"a\n"`)
}
