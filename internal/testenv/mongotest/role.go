package mongotest

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Role is the application's role in docs/privileges.md#privileges: the same actions on the collections of each store.
type Role struct {
	Executions, Outbox, Flow []string
	Actions                  []string
}

var rolePattern = regexp.MustCompile(`db\.createRole\(\{
  role: "\w+",
  // For the outbox, add (.+)\.
  // For workflows, add (.+)\.
  // For their limits, add (.+)\.
  privileges: \[(.+)\]\.map\(c => \(\{
    resource: \{ db: db\.getName\(\), collection: c \},
    actions: \[(.+)\] \}\)\),
  roles: \[\]
\}\)`)

// DocumentedRole reads the role from the page, so that the tests cannot drift from it.
func DocumentedRole(tb testing.TB) Role {
	tb.Helper()
	page, err := readFromAncestorDir(filepath.Join("docs", "privileges.md"))
	require.NoError(tb, err)
	match := rolePattern.FindStringSubmatch(string(page))
	require.NotNil(tb, match, "the role in docs/privileges.md#privileges does not match rolePattern")
	names := func(list string) []string {
		return strings.Fields(strings.NewReplacer(`"`, "", ",", "", " and ", " ").Replace(list))
	}
	flow := append(names(match[2]), names(match[3])...)
	return Role{Outbox: names(match[1]), Flow: flow, Executions: names(match[4]), Actions: names(match[5])}
}

func readFromAncestorDir(name string) ([]byte, error) {
	dir, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	for ; ; dir = filepath.Dir(dir) {
		if data, err := os.ReadFile(filepath.Join(dir, name)); err == nil || dir == filepath.Dir(dir) {
			return data, err
		}
	}
}
