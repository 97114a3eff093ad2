package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHelpFitsOneScreenAndListsEveryCommand(t *testing.T) {
	t.Parallel()
	s := &fixture{}
	for _, args := range [][]string{{}, {"help"}, {"-h"}, {"--help"}} {
		r := s.run(t, args...)
		require.Equal(t, runResult{exitOK, overviewHelp(), ""}, r)
	}
	require.LessOrEqual(t, strings.Count(overviewHelp(), "\n"), 24)
	require.Contains(t, overviewHelp(), "docs/command.md and docs/runbook.md")
	for l := range strings.Lines(overviewHelp() + s.run(t, "help", "all").out) {
		require.LessOrEqual(t, len(l), 81, l)
	}
	for _, c := range subcommands {
		require.Regexp(t, `\b`+c.name+`\b`, overviewHelp())
		require.Contains(t, s.run(t, "help", "all").out, "\n  "+c.name+" ")
		for _, args := range [][]string{{"help", c.name}, {c.name, "-h"}} {
			r := s.run(t, args...)
			require.Equal(t, exitOK, r.code)
			require.True(t, strings.HasPrefix(r.out, "mongostore "+c.name), r.out)
			for l := range strings.Lines(r.out) {
				require.LessOrEqual(t, len(l), 81, l)
			}
		}
	}
}

func TestCommandHelpIncludesHints(t *testing.T) {
	t.Parallel()
	const dryRun = "Without -yes, this is a dry run that changes nothing."
	for command, want := range map[string]string{
		"list": "mongostore list -label customer=bob", "watch": "Everything is delivered when PENDING and DEAD",
		"requeue": dryRun, "bury": dryRun, "purge": dryRun, "signal": dryRun, "cancel": dryRun, "terminate": dryRun, "resume": dryRun,
		"show": "Put -- before an ID that starts with a dash", "trace": "Put -- before an ID that starts with a dash",
	} {
		require.Contains(t, (&fixture{}).run(t, "help", command).out, want)
	}
}

func TestInvalidCommandLinesAreRejected(t *testing.T) {
	t.Parallel()
	addr := startClosingServer(t)
	uri := "mongodb://ann:s3cr3t@" + addr + "/?serverSelectionTimeoutMS=1"
	for _, c := range []struct{ args, want string }{
		{"nothing", "unknown command"},
		{uri, "unknown command"},
		{"help nothing", "unknown command"},
		{"stats -nothing", "-nothing; see `mongostore help stats`"},
		{"stats " + uri, "too many arguments for stats"},
		{"list -limit " + uri, "invalid value"},
		{"list -" + uri, "not defined"},
		{"list -label a", "must be KEY=VALUE"},
		{"list -label a=b -label a=c", "each label key may be given only once"},
		{"list -handler h", "-handler requires -outbox"},
		{"list -outbox -parent p", "-parent cannot be used with -outbox"},
		{"list customer=bob", "`mongostore list -label customer=bob`"},
		{"stuck o-1", "use `mongostore show ID`"},
		{"dead o-1", "use `mongostore show ID`"},
		{"show", "show requires ID"},
		{"show a b", "too many arguments for show"},
		{"trace -outbox e", "mongostore show -outbox"},
		{"bury", "bury requires ENTRY"},
		{"requeue", "-cause TEXT or -all"},
		{"requeue a -all", "-cause TEXT or -all"},
		{"purge", "purge requires -older"},
		{"purge -older -5h", "such as 30d"},
		{"purge -older 99999999d", "such as 30d"},
		{"purge -older 30d -dead", "-dead requires -outbox"},
		{"watch -every 1ms", "at least 100ms"},
		{"list -flow -outbox", "cannot be used with -outbox"},
		{"-queue a list -outbox", "cannot be used with -outbox"},
		{"list -flow -key k", "-key requires -outbox"},
		{"list -queue a_b", "only ASCII letters and digits"},
		{"cancel r -queue " + uri, "only ASCII letters and digits"},
		{"trace -queue a r", "mongostore show -queue a"},
		{"cancel r -outbox", "cancel cannot be used with -outbox"},
		{"resume", "resume requires ID"},
		{"signal a b go 1", "too many arguments for signal"},
		{"signal r", "signal requires RUN NAME [JSON]"},
		{"signal r go " + uri, "JSON is malformed at line 1"},
		{"signal r go {}{}", "JSON is malformed at line 1"},
		{"signal r go \"\xff\"", "JSON is malformed at line 1"},
		{"signal r \xff", "NAME must be 1 to 1024 bytes"},
		{"signal r " + strings.Repeat("n", 1025), "NAME must be 1 to 1024 bytes"},
		{"signal r go -key " + strings.Repeat("k", 1025), "-key must be at most 1024 bytes"},
		{"rewind r step tax", "quote the checkpoint's name"},
		{"rewind r version -except=", "-except must not be empty"},
		{"resolve r call -error=", "-error must not be empty"},
		{"resolve r call -5", "put -- before"},
		{"resolve r call text", "JSON is malformed at line 1"},
		{"start w r text", "JSON is malformed at line 1"},
		{"start w r -rerun", "-rerun requires JSON"},
		{"start \xff r", "WORKFLOW must be 1 to 1024 bytes"},
		{"start w \xff", "ID must be 1 to 1024 bytes"},
		{"start w r -outbox", "start cannot be used with -outbox"},
		{"stats -db a/b", "Config.Database"},
		{"stats -prefix $", "Config.Prefix"},
		{"stats -outbox -outbox-prefix $", "Config.Prefix"},
		{"stats -uri mongodb://ann:s3cr3t", "-uri is not a connection string"},
		{"stats -uri mongodb:/ann:s3cr3t@x", "-uri is not a connection string"},
	} {
		r := (&fixture{uri: uri, dbVariable: "shop"}).run(t, strings.Fields(c.args)...)
		require.Equal(t, exitUsage, r.code, "%s: %s", c.args, r.err)
		require.Empty(t, r.out, c.args)
		require.Contains(t, r.err, c.want, c.args)
		require.NotContains(t, r.err, "s3cr3t", c.args)
		require.NotContains(t, r.err, addr, c.args)
	}
	require.Contains(t, (&fixture{}).run(t, "stats").err, "set MONGOSTORE_URI")
}

func TestFlagsAreAcceptedInAnyPosition(t *testing.T) {
	t.Parallel()
	for _, args := range []string{"-json show x -db d", "show -json -db d x", "show x -db=d -json", "show -db d -json -- x"} {
		a := &app{processEnvironment: processEnvironment{getenv: func(string) string { return "" }}}
		require.ErrorContains(t, a.runCommandLine(t.Context(), strings.Fields(args)), "MONGOSTORE_URI", args)
		require.True(t, a.jsonOutput && a.dbName == "d", args)
	}
	line := commandLine{cmd: findSubcommand("show"), flags: (&app{}).globalFlagSet("show"), given: map[string]string{}}
	_, err := line.parse([]string{"a", "-prefix", "--", "-json", "--", "-b", "-yes"})
	require.NoError(t, err)
	require.Equal(t, []string{"a", "-b", "-yes"}, line.args)
}

func TestEscapeAndTruncate(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"": "", "Grüße, 東京 <script>": "Grüße, 東京 <script>", "a\nb\tc\r": `a\nb\tc\r`, "\x1b[31mred": `\x1b[31mred`,
		"\u009b31m": `\u009b31m`, "a\u202eb": `a\u202eb`, "a\xffb": "a\uFFFDb", "\x00": `\x00`, "\u2028": `\u2028`,
	} {
		require.Equal(t, want, escapeLine(text))
	}
	require.Equal(t, "abcd", truncate("abcd", 4))
	require.Equal(t, "a...", truncate("abcde", 4))
	require.Equal(t, "{\"a\":\"\\u009b\\u202e\\udb40\\udc01é\"}\n", string(escapeUnprintableJSON([]byte("{\"a\":\"\u009b\u202e\U000e0001é\"}\n"))))
}

func TestWidthFormatting(t *testing.T) {
	t.Parallel()
	require.Equal(t, []int{80, 80, 80, 132}, []int{terminalWidth(""), terminalWidth("x"), terminalWidth("5"), terminalWidth("132")})
	require.Equal(t, strings.Repeat("a", 72)+" bbb\n    cc", wrapText(strings.Repeat("a", 72)+"  bbb\ncc", "    "))
}
