package main

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBashCompletion(t *testing.T) {
	t.Parallel()
	script := (&fixture{}).requireRun(t, "completion bash", exitOK).out
	cases := [][2]string{ // the words as bash splits them, and the completions of the last
		{"li", "list"}, {"-db list tra", "trace"}, {"-db = list tra", "trace"}, {"-uri mongodb : //host -json tra", "trace"},
		{"list -sta", "-status"}, {"list --sta", "--status"}, {"show -sta", ""}, {"show -outb", "-outbox -outbox-prefix"}, {"show list -sta", ""},
		{"list -status ''", ""}, {"show -- -", ""}, {"help pur", "purge"}, {"completion ''", "bash zsh fish"},
	}
	for _, c := range subcommands {
		cases = append(cases, [2]string{c.name + " -ye", "-yes"})
	}
	for _, c := range cases {
		script += fmt.Sprintf("COMP_WORDS=(mongostore %s); COMP_CWORD=$((${#COMP_WORDS[@]}-1)); _mongostore; echo \"${COMPREPLY[*]}\"\n", c[0])
	}
	out, err := exec.CommandContext(t.Context(), "bash", "-c", script).CombinedOutput()
	require.NoError(t, err, "%s", out)
	lines := strings.Split(string(out), "\n")
	for i, c := range cases {
		require.Equal(t, c[1], lines[i], c[0])
	}
}

func TestCompletionHasEveryCommandAndFlag(t *testing.T) {
	t.Parallel()
	for _, shell := range completionShells {
		script := (&fixture{}).requireRun(t, "completion "+shell, exitOK).out
		require.NotRegexp(t, "@[A-Z_]+@", script)
		for _, c := range subcommands {
			require.Contains(t, script, c.name)
			for _, name := range flagNames(c.ownFlags()) {
				require.Regexp(t, `^[a-z-]+$`, name, "the scripts do not quote names")
				require.Contains(t, script, "-"+name)
			}
		}
	}
}
