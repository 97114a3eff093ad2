package docs_test

import (
	"fmt"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// pageTests names the file whose test compiles a page's Go blocks. TestSnippets compiles those of all other pages.
var pageTests = map[string]struct {
	file      string
	maxBlocks int // the number of blocks that the test reads; 0 means all
}{
	"README.md":             {file: "tests/docs/newcomer_test.go"},
	"docs/store.md":         {file: "tests/docs/newcomer_test.go"},
	"docs/outbox.md":        {file: "tests/docs/newcomer_test.go"},
	"docs/flow.md":          {file: "tests/docs/flow_test.go"},
	"docs/testing.md":       {file: "tests/docs/testing_test.go"},
	"docs/store/testing.md": {file: "tests/docs/testing_test.go"},
	"docs/recipes.md":       {file: "tests/docs/recipes_test.go"},
	"docs/deploying.md":     {file: "tests/docs/deploying_test.go"},
	"docs/monitor.md":       {file: "monitor/docs_test.go", maxBlocks: 1},
	"docs/observability.md": {file: "otelmongostore/docs_test.go", maxBlocks: 3},
}

// With -v, the test lists each page that has Go blocks, and the file that compiles them.
func TestEveryGoBlockIsCompiled(t *testing.T) {
	t.Parallel()
	texts := pages(t)
	for _, name := range slices.Sorted(maps.Keys(texts)) {
		for _, problem := range uncompiledCode(name, texts[name]) {
			t.Errorf("%s:%s", name, problem)
		}
		count := len(blocks(texts[name], "go"))
		if test, has := pageTests[name]; has {
			require.Positive(t, count, "%s has no Go block; remove it from pageTests", name)
			require.Contains(t, read(t, test.file), name+`"`, "%s must read %s", test.file, name)
			t.Logf("%s: %d Go blocks, compiled by %s", name, count, test.file)
		} else if count > 0 {
			t.Logf("%s: %d Go blocks, compiled by TestSnippets", name, count)
		}
	}
}

var (
	goSyntax     = regexp.MustCompile(`(?m)^\s*(?:package \w+$|func [\w(].*[{}]$|type \w+ (?:struct|interface) ?\{|\w+(?:, \w+)* := )`)
	programStart = regexp.MustCompile(`(?m)^(?:package |func main\()`)
)

// uncompiledCode describes the Go code of a page that no test would compile, or that is a program that no test would run.
func uncompiledCode(name, text string) []string {
	test, hasTest := pageTests[name]
	visible := blocks(text, "go")
	_, fenced := splitFences(text)
	var problems []string
	for _, b := range fenced {
		index, problem := slices.Index(visible, b.code), ""
		switch {
		case b.language != "go":
			if strings.EqualFold(b.language, "go") || b.language == "golang" || b.language != "diff" && goSyntax.MatchString(b.code) {
				problem = "Go code needs the language go"
			}
		case index < 0:
			problem = "the tests read only blocks that are fenced with three backticks and not indented"
		case test.maxBlocks > 0 && index >= test.maxBlocks:
			problem = test.file + " does not read this block"
		case !hasTest && programStart.MatchString(b.code):
			problem = "a whole program needs a test that runs it, and an entry in pageTests"
		}
		if problem != "" {
			problems = append(problems, fmt.Sprintf("%d: %s", b.line, problem))
		}
	}
	return problems
}

func TestUncompiledCodeIsFound(t *testing.T) {
	t.Parallel()
	const snippet, program = "```go\nfunc f() {}\n```\n", "```go\npackage main\n```\n"
	require.Empty(t, uncompiledCode("new.md", snippet+"```sh\ngo test\n```\n"))
	require.Empty(t, uncompiledCode("README.md", program))
	for _, text := range []string{
		program, "```golang\nf()\n```\n", "```\nx := f()\n```\n", "```text\nfunc f() {\n}\n```\n", "~~~go\nvar x int\n~~~\n",
		"- Item\n  ```go\n  var x int\n  ```\n",
	} {
		require.Len(t, uncompiledCode("new.md", text), 1, text)
	}
	require.Len(t, uncompiledCode("docs/monitor.md", snippet+program), 1)
}

// TestSnippets compiles and vets the Go blocks of the pages that have no test of their own, and runs the tests among them.
// Such a block consists of top-level declarations, without a package clause or imports. Each page is one package.
func TestSnippets(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "compiles the programs of the docs")
	server := mongotest.ReplicaSet(t)
	files := map[string]string{}
	for name := range pages(t) {
		if _, has := pageTests[name]; has || len(blocks(read(t, name), "go")) == 0 {
			continue
		}
		text, _ := pageOn(t, name, server)
		prefix := name + "/"
		if path.Dir(name) == guidesDir {
			prefix = strings.TrimSuffix(name, ".md") + "_"
		}
		for i, code := range blocks(text, "go") {
			files[prefix+fileName(i, code)] = fileInPackage("page", code)
		}
	}
	require.NotEmpty(t, files, "the pattern must match the pages")
	maps.Copy(files, guideTests(t))
	module := t.TempDir()
	for name, code := range files {
		require.NoError(t, os.MkdirAll(filepath.Join(module, path.Dir(name)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(module, name), []byte(code), 0o600))
	}
	// These commands select the same driver as for the other pages, so the build cache has the library.
	for _, line := range goModCommands(t) {
		goCommand(t, module, server, strings.Fields(line)...)
	}
	goCommand(t, module, server, "test", "./...") // vets too
}

// guidesDir holds the workflow guides. As an exception they share one package, so that their tests are linked only once.
const guidesDir = "docs/flow"

// guideTests returns the files that run the guides' examples. Every guide with Go code must have one.
func guideTests(t *testing.T) map[string]string {
	t.Helper()
	topics := []string{"fixture", "attempt", "early_signal", "moving"}
	for name := range pages(t) {
		if path.Dir(name) == guidesDir && len(blocks(read(t, name), "go")) > 0 {
			topics = append(topics, strings.TrimSuffix(path.Base(name), ".md"))
		}
	}
	files := map[string]string{}
	for _, topic := range topics {
		files[guidesDir+"/"+topic+"_test.go"] = fileInPackage("page", read(t, "tests/docs/testdata/guides/"+topic+"_test.go.txt"))
	}
	return files
}

const (
	libraryPath = "github.com/execstore/mongostore"
	driverPath  = "go.mongodb.org/mongo-driver/v2"
)

// snippetImports are the packages that a snippet can use without importing them.
var snippetImports = []string{
	"bufio", "bytes", "cmp", "context", "crypto/rand", "crypto/sha256", "encoding/hex", "encoding/json", "errors", "flag", "fmt", "io",
	"iter", "log", "log/slog", "maps", "math", "net", "net/http", "net/http/httptest", "net/url", "os", "os/signal", "slices", "strconv",
	"strings", "sync", "sync/atomic", "syscall", "testing", "time",
	driverPath + "/bson", driverPath + "/mongo", driverPath + "/mongo/options", driverPath + "/mongo/readconcern",
	driverPath + "/mongo/readpref", driverPath + "/mongo/writeconcern",
	libraryPath, libraryPath + "/flow", libraryPath + "/mongostoretest", libraryPath + "/monitor", libraryPath + "/outbox",
	libraryPath + "/flow/cron",
}

// wholeFile adds the package clause and imports to a snippet that lacks them.
func wholeFile(code string) string {
	if _, err := parser.ParseFile(token.NewFileSet(), "", code, parser.PackageClauseOnly); err == nil {
		return code
	}
	return fileInPackage("main", code)
}

// fileInPackage imports the packages that a snippet uses. Names in comments and names of variables do not count.
func fileInPackage(name, code string) string {
	file := "package " + name + "\n\n"
	parsed, err := parser.ParseFile(token.NewFileSet(), "", file+code, 0)
	if err != nil {
		return file + code // the compiler reports the error
	}
	used := map[string]bool{}
	for _, ident := range parsed.Unresolved {
		used[ident.Name] = true
	}
	for _, imported := range snippetImports {
		if used[path.Base(imported)] {
			file += fmt.Sprintf("import %q\n", imported)
		}
	}
	return file + code
}

func TestWholeFileImportsOnlyUsedPackages(t *testing.T) {
	t.Parallel()
	const code = "// f does not call time.Now.\nfunc f(log *slog.Logger) { log.Info(\"fmt.Println\") }\n"
	require.Equal(t, "package main\n\nimport \"log/slog\"\n"+code, wholeFile(code))
	const file = "// A comment.\npackage main\n"
	require.Equal(t, file, wholeFile(file))
}
