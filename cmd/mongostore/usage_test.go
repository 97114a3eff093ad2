package main

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTheHelpIsOneScreenAndNamesEachCommand(t *testing.T) {
	t.Parallel()
	s := &site{}
	for _, args := range [][]string{{}, {"help"}, {"-h"}, {"--help"}} {
		r := s.run(t, args...)
		require.Equal(t, ran{exitDone, overview, ""}, r)
	}
	require.LessOrEqual(t, strings.Count(overview, "\n"), 24)
	for l := range strings.Lines(overview) {
		require.LessOrEqual(t, len(l), 81, l)
	}
	for _, c := range commands {
		require.Regexp(t, `\b`+c.name+`\b`, overview)
		for _, args := range [][]string{{"help", c.name}, {c.name, "-h"}} {
			r := s.run(t, args...)
			require.Equal(t, exitDone, r.code)
			require.True(t, strings.HasPrefix(r.out, "mongostore "+c.name), r.out)
			for l := range strings.Lines(r.out) {
				require.LessOrEqual(t, len(l), 81, l)
			}
		}
	}
}

func TestTheHelpOfACommandTellsWhatPeopleAsk(t *testing.T) {
	t.Parallel()
	const onlySays = "Without -yes it only says what it would do."
	for command, says := range map[string]string{
		"list": "mongostore list -label customer=bob", "watch": "All is delivered when PENDING and DEAD are 0",
		"requeue": onlySays, "bury": onlySays, "purge": onlySays,
		"show": "An ID that begins with - goes behind --", "trace": "An ID that begins with - goes behind --",
	} {
		require.Contains(t, (&site{}).run(t, "help", command).out, says)
	}
}

func TestACommandLineThatMakesNoSenseIsRefused(t *testing.T) {
	t.Parallel()
	addr := refusing(t)
	uri := "mongodb://ann:s3cr3t@" + addr
	for _, c := range []struct{ args, says string }{
		{"nothing", "there is no such command"},
		{uri, "there is no such command"},
		{"help nothing", "there is no such command"},
		{"stats -nothing", "-nothing; see `mongostore help stats`"},
		{"stats " + uri, "more behind stats than it takes"},
		{"list -limit " + uri, "invalid value"},
		{"list -" + uri, "not defined"},
		{"list -label a", "a label is KEY=VALUE"},
		{"list -label a=b -label a=c", "one value of a label"},
		{"list -handler h", "-handler goes with -outbox"},
		{"list -outbox -parent p", "-parent does not go with -outbox"},
		{"list customer=bob", "say `mongostore list -label customer=bob`"},
		{"stuck o-1", "`mongostore show ID` shows one"},
		{"dead o-1", "`mongostore show ID` shows one"},
		{"show", "show wants ID"},
		{"show a b", "more behind show than it takes"},
		{"trace -outbox e", "mongostore show -outbox"},
		{"bury", "bury wants ENTRY"},
		{"requeue", "-cause TEXT, or -all"},
		{"requeue a -all", "-cause TEXT, or -all"},
		{"purge", "purge wants -older"},
		{"purge -older -5h", "such as 30d"},
		{"purge -older 99999999d", "such as 30d"},
		{"purge -older 30d -dead", "-dead goes with -outbox"},
		{"watch -every 1ms", "100ms or more"},
		{"stats -db a/b", "Config.Database"},
		{"stats -prefix $", "Config.Prefix"},
		{"stats -outbox -outbox-prefix $", "Config.Prefix"},
		{"stats -uri mongodb://ann:s3cr3t", "-uri is not a connection string"},
		{"stats -uri mongodb:/ann:s3cr3t@x", "-uri is not a connection string"},
	} {
		r := (&site{uri: uri}).run(t, strings.Fields(c.args)...)
		require.Equal(t, exitUsage, r.code, "%s: %s", c.args, r.err)
		require.Empty(t, r.out, c.args)
		require.Contains(t, r.err, c.says, c.args)
		require.NotContains(t, r.err, "s3cr3t", c.args)
		require.NotContains(t, r.err, addr, c.args)
	}
	require.Contains(t, (&site{}).run(t, "stats").err, "Set MONGOSTORE_URI")
}

func TestFlagsStandAnywhere(t *testing.T) {
	t.Parallel()
	for _, args := range []string{"-json show x -db d", "show -json -db d x", "show x -db=d -json", "show -db d -json -- x"} {
		a := &app{world: world{getenv: func(string) string { return "" }}}
		require.ErrorContains(t, a.run(t.Context(), strings.Fields(args)), "MONGOSTORE_URI", args)
		require.True(t, a.json && a.db == "d", args)
	}
	flags := (&app{}).flagSet("show")
	others, err := parse(flags, []string{"a", "-json", "--", "-b", "-yes"})
	require.NoError(t, err)
	require.Equal(t, []string{"a", "-b", "-yes"}, others)
}

func TestTextStaysOnItsLine(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"": "", "Grüße, 東京 <script>": "Grüße, 東京 <script>", "a\nb\tc\r": `a\nb\tc\r`, "\x1b[31mred": `\x1b[31mred`,
		"\u009b31m": `\u009b31m`, "a\u202eb": `a\u202eb`, "a\xffb": "a\uFFFDb", "\x00": `\x00`, "\u2028": `\u2028`,
	} {
		require.Equal(t, want, line(text))
	}
	require.Equal(t, "abcd", cut("abcd", 4))
	require.Equal(t, "a...", cut("abcde", 4))
	require.Equal(t, "{\"a\":\"\\u009b\\u202e\\udb40\\udc01é\"}\n", string(harmless([]byte("{\"a\":\"\u009b\u202e\U000e0001é\"}\n"))))
}

// TestAnIDCanBePasted into a shell, whatever it holds and whatever the locale is.
func TestAnIDCanBePasted(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip(err)
	}
	for id, want := range map[string]string{
		"outbox:order-1:12": "outbox:order-1:12", "": "''", "a b": "'a b'", "it's": `'it'\''s'`, "$HOME`ls`": "'$HOME`ls`'", "a;rm": "'a;rm'",
		"a\nb": `$'a\nb'`, "\x1b]0;x\a'\\": `$'\x1b]0;x\a\'\\'`, "日本": "'日本'", "~": "'~'", "a\u202eb": `$'a\xe2\x80\xaeb'`,
	} {
		require.Equal(t, want, word(id))
		out, err := exec.CommandContext(t.Context(), "bash", "-c", "LC_ALL=C\nprintf %s "+word(id)).Output()
		require.NoError(t, err)
		require.Equal(t, id, string(out), want)
	}
	require.Less(t, len(word(strings.Repeat("\x1b", 1<<20))), 5000)
}

func TestTimesAndWidths(t *testing.T) {
	t.Parallel()
	for d, want := range map[time.Duration]string{-time.Hour: "0s", 59 * time.Second: "59s", time.Minute: "1m", 2*time.Hour - 1: "1h", 50 * time.Hour: "2d"} {
		require.Equal(t, want, age(d))
	}
	for text, want := range map[string]time.Duration{"30d": 720 * time.Hour, "0s": 0, "1h30m": 90 * time.Minute} {
		d, err := readAge(text)
		require.NoError(t, err)
		require.Equal(t, want, d)
	}
	require.Equal(t, []int{80, 80, 80, 132}, []int{columns(""), columns("x"), columns("5"), columns("132")})
	require.Equal(t, strings.Repeat("a", 72)+" bbb\n    cc", wrapped(strings.Repeat("a", 72)+"  bbb\ncc", "    "))
}

func TestTheOwnerOfAnEntry(t *testing.T) {
	t.Parallel()
	for id, owner := range map[string]string{
		"outbox:o-1:12": "o-1", "spawn:a:b:12": "a:b", "timeout:o-1:pay/wait:1797737894.35": "o-1", "timeout:a:b:c:d:1e+16:1": "a:b",
		"": "", "outbox": "", "outbox:": "", "timeout:1": "", "timeout:a:b:1.0:99": "",
	} {
		require.Equal(t, owner, ownerOf(id), id)
	}
}
