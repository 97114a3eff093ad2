package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireNameRefused checks the refusal of a name, with and without -yes.
func (s *fixture) requireNameRefused(t *testing.T, want string, args ...string) {
	t.Helper()
	for _, flags := range [][]string{nil, {"-yes"}} {
		r := s.requireArgs(t, exitUsage, want, append(flags, args...)...)
		require.Empty(t, r.out)
		require.True(t, strings.HasSuffix(r.err, "add -verbatim\n"), r.err)
		require.NotContains(t, r.err, "s3cr3t")
	}
}

func (s *fixture) requireRunCount(t *testing.T, want int) {
	t.Helper()
	n, err := s.coll("flow_executions").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, want, n)
}

func TestNamesThatLookLikeMistakes(t *testing.T) {
	t.Parallel()
	for want, names := range map[string][]string{
		"a file saved on Windows": {"order-7\r", "a\rb", "\ufefforder-7\r"},
		"control character":       {"a\tb", "a\n", "a\u009bb", unprintable},
		"invisible character":     {" a", "a ", "\ufeffa", "a\u200b", "a\u00a0", "a\u200e"},
		"enclosed in quotes":      {`"a"`, "'a'", "“a”", "„a“", "«a»", `""`},
		"looks like JSON":         {"{}", "[1,2]", `{"a":1}`, "{a:1}", `[{"a":`, "{\n\"a\": 1\n}", "null", "true", "false"},
		"is only a dash":          {"-"},
	} {
		for _, name := range names {
			require.Contains(t, describeNameMistake(name), want, "%q", name)
		}
	}
	for _, name := range []string{`{"a":"}"}`, `{"a":1}}`, `{"a" :1},`, "{a:{b:1},c:[2]}", "[{a:1},{a:2}]", "{a:1", `["]:"]`, "[a:1]"} {
		require.Contains(t, describeNameMistake(name), "looks like JSON", "%q", name)
	}
	for _, name := range []string{
		"", "order-7", "42", "-1.5", "a b", "it's", `5"`, `"`, "«", "--", "a:b", "Null", "[draft] a", "東京", "می\u200cخواهم",
		"{user1}:cart", "[eu]:7", "{user:1}:cart", "{a}:{b}", "[eu]:[7]", "[::1]:8080", "[1]:7", "[a] at 12:30",
		"{3F2504E0-4F89-11D3-9A0C-0305E82C3301}", "👩\u200d💻", "❤\ufe0f", "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",
	} {
		require.Empty(t, describeNameMistake(name), "%q", name)
	}
}

func TestStartCreatesNoRunByAccident(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newQueueWithRuns(t, "order-7")
	require.NoError(t, s.engine.Terminate(t.Context(), "order-7", "done"))
	s.requireNameRefused(t, "ID contains a carriage return", "start", "order", "order-7\r", `"ok"`)
	s.requireNameRefused(t, "ID looks like JSON, so an argument may be missing", "start", "order", `{"password":"s3cr3t"}`)
	s.requireRunCount(t, 1)
}

func TestStartChecksOnlyNewNames(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	s.requireNameRefused(t, "WORKFLOW starts or ends with a space", "start", "\ufefforder", "r")
	s.requireNameRefused(t, "ID is enclosed in quotes", "start", "order", "'mongodb://ann:s3cr3t@host'")
	s.requireNameRefused(t, "ID is only a dash", "start", "order", "-")
	s.requireNameRefused(t, "a key of -label is enclosed in quotes", "start", "order", "r", "-label", "'a'=1")
	s.requireNameRefused(t, "a value of -label contains a carriage return", "start", "order", "r", "-label", "a=s3cr3t\r")
	s.requireRun(t, "start -yes -- order null", exitUsage, "add -verbatim before --")
	s.requireRunCount(t, 0)
	s.requireRun(t, `start order plain -label a=true -label b="x" -label c=- -label d= -yes`, exitOK, "1 of 1 run")

	odd := []string{"start", "-yes", "order ", "r\r", "1", "-label", "a =1\r"}
	s.requireArgs(t, exitOK, "1 of 1 run", append(odd, "-verbatim")...)
	s.requireArgs(t, exitOK, "already exists", odd...)
	require.NoError(t, s.engine.Terminate(t.Context(), "r\r", "done"))
	s.requireNameRefused(t, "a value of -label", "start", "order ", "r\r", "1", "-rerun", "-label", "b=2\r")
	s.requireNameRefused(t, "WORKFLOW", "start", "order\r", "r\r", "1", "-rerun")
	s.requireArgs(t, exitOK, "1 of 1 run", append(odd, "-rerun")...)
	s.requireRunCount(t, 2)
}

func TestSignalChecksOnlyNewNames(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "a", "finished")
	require.NoError(t, s.engine.Terminate(t.Context(), "finished", "done"))
	s.startWorkflow(t, "odd", func(c *flow.Context) error {
		_, err := flow.WaitForSignal[any](c, "go ", 0)
		return err
	})
	s.requireNameRefused(t, "NAME looks like JSON", "signal", "a", `{"approved":true}`)
	s.requireNameRefused(t, "-key contains a carriage return", "signal", "a", "approval", "-key", "s3cr3t\r")
	s.stdin = "odd\na\n"
	s.requireNameRefused(t, "NAME starts or ends with a space", "signal", "-", "go ")
	require.Zero(t, s.describe(t, "a").UnreadSignals+s.describe(t, "odd").UnreadSignals)

	s.stdin = "finished\nodd\n"
	s.requireArgs(t, exitProblemFound, "signal: 1 of 1 run", "signal", "-", "go ", "-yes")
	s.requireArgs(t, exitOK, "1 of 1 run", "signal", "a", "true", "-key", "k\r", "-yes", "-verbatim")
	s.requireArgs(t, exitOK, "has already had a signal", "signal", "a", "true", "-key", "k\r", "-yes")
}

func TestLimitsSetChecksOnlyNewKeys(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.enqueue(t, "imports", "held ", "a")
	s.drain(t)
	set := func(key string, flags ...string) []string {
		return append([]string{"limits", "set", "imports", "-key", key}, flags...)
	}
	s.requireNameRefused(t, "-key contains a carriage return", set("acme\r", "-stop")...)
	s.requireArgs(t, exitOK, "has no override", set("acme\r", "-reset", "-yes")...)
	s.requireArgs(t, exitOK, "1 of 1 quota", set("acme\r", "-stop", "-yes", "-verbatim")...)
	s.requireArgs(t, exitOK, "1 of 1 quota", set("acme\r", "-concurrency", "3", "-yes")...)
	s.requireArgs(t, exitOK, "1 of 1 quota", set("held ", "-stop", "-yes")...)
}

func TestResolveChecksItsCode(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "retry")
	s.requireRun(t, "pause -flow retry -yes", exitOK)
	s.requireNameRefused(t, "-code is enclosed in quotes", "resolve", "retry", "step charge", "-code", "“declined”")
	s.requireArgs(t, exitOK, "1 of 1 run", "resolve", "retry", "step charge", "-code", "“declined”", "-yes", "-verbatim")
}

func TestSetupChecksOnlyNewStores(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates the collections of a store")
	s := newFixture(t, mongotest.Standalone(t))
	s.requireNameRefused(t, "-db or MONGOSTORE_DB contains a carriage return", "setup", "-db", s.db.Name()+"\r")
	s.requireNameRefused(t, "-prefix or MONGOSTORE_PREFIX contains a carriage return", "setup", "-prefix", "app_\r")
	s.requireNameRefused(t, "-prefix or MONGOSTORE_PREFIX is enclosed in quotes", "setup", "-flow", "-prefix", `"app_"`)
	s.requireNameRefused(t, "-outbox-prefix or MONGOSTORE_OUTBOX_PREFIX starts or ends", "setup", "-outbox", "-outbox-prefix", "out_ ")
	collections, err := s.db.ListCollectionNames(t.Context(), bson.D{})
	require.NoError(t, err)
	require.Empty(t, collections)

	s.requireArgs(t, exitDryRun, "-outbox-prefix is ignored", "setup", "-outbox-prefix", "out_\r")
	s.requireArgs(t, exitOK, "1 of 1 store", "setup", "-prefix", "app_\r", "-yes", "-verbatim")
	s.requireArgs(t, exitOK, "1 of 1 store", "setup", "-prefix", "app_\r", "-yes")
}

func TestNamesWithBracketsAndQuotedKeysAreAccepted(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	for _, name := range []string{"{user1}:cart", "[eu]:7"} {
		s.requireArgs(t, exitOK, "1 of 1 run", "start", "-yes", name, name, "-label", name+"=1")
		s.requireArgs(t, exitOK, "1 of 1 run", "signal", "-yes", name, name, "-key", name)
		s.requireArgs(t, exitOK, "1 of 1 run", "signal", "-yes", name, "go", "-key", `"etag-1"`)
		s.requireArgs(t, exitOK, "has already had a signal", "signal", "-yes", name, "go", "-key", `"etag-1"`)
	}
	s.requireNameRefused(t, "ID is enclosed in quotes", "start", "order", `"etag-1"`)
	s.requireNameRefused(t, "NAME is enclosed in quotes", "signal", "[eu]:7", `"etag-1"`)
	for key, want := range map[string]string{
		"“etag-1”": "enclosed in quotes", "'etag-1'": "enclosed in quotes", `""`: "enclosed in quotes", "\"a\r\"": "carriage return",
		`{"a":1}`: "looks like JSON",
	} {
		s.requireNameRefused(t, want, "signal", "[eu]:7", "go", "-key", key)
	}
}
