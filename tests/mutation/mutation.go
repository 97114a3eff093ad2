// Package mutation breaks a rule of the product on purpose, to prove that a test notices.
// [Build] compiles the tests of a package against a changed copy of a source file, which the
// compiler takes in place of the file itself. So the product holds nothing for it.
//
// [Edits] says which rules can be broken, and how. TestMutants in tests/faults names
// for each the test that has to notice.
package mutation

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// Edit changes one place in the source. All edits with the same Rule break it together.
type Edit struct {
	Rule string
	File string // its path within the module
	Old  string // a text that stands exactly once in File
	New  string // what stands there in its place
}

// Tests are the compiled tests of a package.
type Tests struct{ binary, folder string }

// Build compiles the tests of a package, a folder of the module, with a rule broken; "" breaks
// none. It fails t if a text that is to be replaced does not stand exactly once in its file.
func Build(t testing.TB, pkg, rule string, tags ...string) Tests {
	t.Helper()
	module, dir := moduleRoot(t), t.TempDir()
	files, err := edited(module, rule, Edits)
	if err != nil {
		t.Fatal(err)
	}
	tests := Tests{binary: filepath.Join(dir, "tests"), folder: filepath.Join(module, pkg)}
	cmd := exec.CommandContext(t.Context(), "go", "test", "-c", "-o", tests.binary,
		"-overlay", overlay(t, dir, files), "-tags", strings.Join(tags, ","), ".")
	cmd.Dir = tests.folder
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("the tests of %s with the rule %q broken: %v\n%s", pkg, rule, err, out)
	}
	return tests
}

// Run runs one test, or one subtest, in a process of its own. env comes on top of this one's.
func (ts Tests) Run(ctx context.Context, test string, env ...string) (output string, err error) {
	only := "^" + strings.ReplaceAll(test, "/", "$/^") + "$"
	cmd := exec.CommandContext(ctx, ts.binary, "-test.v", "-test.run", only)
	cmd.Dir = ts.folder
	cmd.Env = append(os.Environ(), env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func moduleRoot(t testing.TB) string {
	t.Helper()
	file, err := exec.CommandContext(t.Context(), "go", "env", "GOMOD").Output()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Dir(string(file))
}

// edited gives the changed text of each file that the edits of a rule touch, by its path.
func edited(module, rule string, edits []Edit) (map[string]string, error) {
	files := map[string]string{}
	for _, e := range edits {
		if e.Rule != rule {
			continue
		}
		path := filepath.Join(module, e.File)
		text, changed := files[path]
		if !changed {
			raw, err := os.ReadFile(path)
			if err != nil {
				return nil, fmt.Errorf("rule %q: %w", rule, err)
			}
			text = string(raw)
		}
		if n := strings.Count(text, e.Old); n != 1 {
			return nil, fmt.Errorf("rule %q: this text stands %d times in %s, not once: %s", rule, n, e.File, e.Old)
		}
		files[path] = strings.Replace(text, e.Old, e.New, 1)
	}
	return files, nil
}

// overlay writes the changed files to dir, and with them the list that the compiler wants.
func overlay(t testing.TB, dir string, files map[string]string) (list string) {
	t.Helper()
	copies := map[string]string{}
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for original, text := range files {
		copies[original] = write(strconv.Itoa(len(copies))+".go", text)
	}
	raw, err := json.Marshal(map[string]any{"Replace": copies})
	if err != nil {
		t.Fatal(err)
	}
	return write("overlay.json", string(raw))
}
