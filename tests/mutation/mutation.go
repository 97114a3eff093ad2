// Package mutation injects a bug into the product to check that a test detects it. [Build] compiles tests
// against a modified copy of a source file, so the product contains no code for this. [Edits] lists the
// bugs, and TestMutants in tests/faults names the test that must detect each.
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

// Edit is one text replacement in the source. All edits with the same Rule form one mutant.
type Edit struct {
	Rule string
	File string // relative to the module root
	Old  string // must occur exactly once in File
	New  string
}

// Tests are the compiled tests of a package.
type Tests struct {
	binary, folder string
}

// Build compiles the tests of the module's directory pkg with the edits of rule applied, or with none if
// rule is empty. It fails t if an edit's Old text does not occur exactly once.
func Build(t testing.TB, pkg, rule string) Tests {
	t.Helper()
	module, dir := moduleRoot(t), t.TempDir()
	files, err := applyEdits(module, rule, Edits)
	if err != nil {
		t.Fatal(err)
	}
	tests := Tests{binary: filepath.Join(dir, "tests"), folder: filepath.Join(module, pkg)}
	cmd := exec.CommandContext(t.Context(), "go", "test", "-c", "-vet", "off", "-ldflags", "-s -w", "-o", tests.binary,
		"-overlay", writeOverlay(t, dir, files), ".")
	cmd.Dir = tests.folder
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("building the tests of %s with mutant %q: %v\n%s", pkg, rule, err, out)
	}
	return tests
}

// Run runs one test or subtest in a child process, with env added to the environment.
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

// applyEdits returns the modified text of each file that the edits of rule change, by path.
func applyEdits(module, rule string, edits []Edit) (map[string]string, error) {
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
			return nil, fmt.Errorf("rule %q: text occurs %d times in %s, want once: %s", rule, n, e.File, e.Old)
		}
		files[path] = strings.Replace(text, e.Old, e.New, 1)
	}
	return files, nil
}

// writeOverlay writes the modified files to dir, and returns the path of the list for go build -overlay.
func writeOverlay(t testing.TB, dir string, files map[string]string) (list string) {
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
