package costs_test

import (
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// process says where a path's call is made. It is also the column of the table, after the path.
type process int

const (
	workerProcess process = iota
	otherProcess
)

// checkPath compares the rounds of a path with each number in the path's row of the table.
func (r *rounds) checkPath(t *testing.T, path string, trial func(t *testing.T, caller process) int) {
	page, err := os.ReadFile("../../docs/performance.md")
	require.NoError(t, err)
	row := regexp.MustCompile(`(?m)^\| ` + regexp.QuoteMeta(path) + ` \|(.*)\|(.*)\|$`).FindStringSubmatch(string(page))
	require.NotNil(t, row, "the table has no row %q", path)
	for caller, name := range []string{workerProcess: "same process", otherProcess: "another process"} {
		cell, isLimit := strings.CutPrefix(strings.TrimSpace(row[1+caller]), "up to ")
		if cell == "" {
			continue // the path is inside a run, so it has no caller
		}
		t.Run(path+"/"+name, func(t *testing.T) {
			want, err := strconv.Atoi(cell)
			require.NoError(t, err)
			got := r.count(want, func() int { return trial(t, process(caller)) })
			t.Logf("%d writes in a row", got)
			if isLimit {
				require.LessOrEqual(t, got, want)
			} else {
				require.Equal(t, want, got)
			}
		})
	}
}
