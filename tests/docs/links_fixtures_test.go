package docs_test

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

// This file tests the link checker on small trees, so that it cannot pass by matching nothing.

const (
	blobURL  = "https://github.com/execstore/mongostore/blob/main/"
	godocURL = "https://pkg.go.dev/github.com/execstore/mongostore"
)

var linkFixture = map[string]string{
	"README.md":       "# Top\n",
	"CONTRIBUTING.md": "# Part\n",
	"docs/page.md":    "# Part\n",
	"docs/image.png":  "\x00",
	"tests/README.md": "# Part\n",
	"store.go":        "package mongostore\n\nfunc New() {}\n",
	"flow/flow.go": `// Package flow is a fixture.
//
// # Two words
//
// Text.
package flow

const Max = 1

var ErrX error

type Engine struct{ Queue, hidden string }

type Clock interface{ Now() }

func Open() *Engine { return nil }

func (*Engine) Run() {}
`,
	"flow/example_test.go": "package flow_test\n\nfunc Example() {}\n\nfunc ExampleEngine_Run_twice() {}\n\nfunc Helper() {}\n",
}

// brokenFixtureLinks adds one file to the fixture, and checks the whole tree.
func brokenFixtureLinks(t *testing.T, name, text string) []string {
	t.Helper()
	tree := fstest.MapFS{name: {Data: []byte(text)}}
	for name, text := range linkFixture {
		tree[name] = &fstest.MapFile{Data: []byte(text)}
	}
	files, err := readTextFiles(tree)
	require.NoError(t, err)
	return brokenLinks(tree, files)
}

func TestLinkCheckerReadsEachKindOfSource(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ file, text string }{
		{"new.md", "[a link](PAGE)"},
		{"new.md", "[`code` in a link](PAGE), and `more`"},
		{"new.md", "| [a cell](PAGE) |"},
		{"new.md", "The message ends with `see PAGE`."},
		{"new.md", "[a link](" + blobURL + "PAGE)"},
		{"docs/new.md", "[a link](../PAGE)"},
		{"docs/new.md", "[a link](/PAGE)"},
		{"errors.go", `var errX = errors.New("failed; see PAGE")`},
		{"errors.go", `const hint = "PAGE"`},
		{"errors.go", `const hint = "failed\nPAGE has the reason"`},
		{"flow/doc.go", "// Package flow is described in PAGE."},
		{"flow/docs_test.go", `os.ReadFile("../PAGE")`},
		{"cmd/mongostore/help.go", "const help = `See PAGE`"},
		{"monitor/pages/run.html", "<p>See PAGE</p>"},
		{"monitor/pages/run.html", `<a href="` + blobURL + `PAGE">help</a>`},
		{"Makefile", "test: ## see PAGE"},
		{"scripts/pin", `echo "see PAGE" >&2`},
		{".ci/run", "# See PAGE."},
		{".github/ISSUE_TEMPLATE/bug.yml", "value: See " + blobURL + "PAGE."},
	} {
		for target, want := range map[string]error{
			"docs/page.md": nil, "docs/page.md#part": nil, "CONTRIBUTING.md#part": nil, "tests/README.md#part": nil,
			"docs/gone.md": errNoFile, "docs/gone.md#part": errNoFile, "docs/Page.md": errNoFile,
			"docs/page.md#gone": errNoAnchor, "CONTRIBUTING.md#gone": errNoAnchor, "tests/README.md#top": errNoAnchor,
		} {
			text := strings.Replace(c.text, "PAGE", target, 1)
			problems := brokenFixtureLinks(t, c.file, "\n"+text+"\n")
			if want == nil {
				require.Empty(t, problems, text)
				continue
			}
			require.Len(t, problems, 1, text)
			require.Regexp(t, "^"+c.file+":2: .*"+target+": "+want.Error()+"$", problems[0])
		}
	}
}

func TestLinkCheckerResolvesEachKindOfTarget(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		text, valid, broken string
		want                error
	}{
		{"![an image](@)", "image.png", "gone.png", errNoFile},
		{`![an image](@ "a title")`, "image.png?raw=true", "gone.png", errNoFile},
		{"<img width=\"1\"\n  src=\"@\">", "image.png", "gone.png", errNoFile},
		{`<a href="@">a link</a>`, "../flow", "../gone", errNoFile},
		{"[label]: @", "../store.go", "../gone.go", errNoFile},
		{"[two\nlines](@)", "page.md", "docs/page.md", errNoFile},
		{"`two\nlines` [a link](@) `code`", "../store.go", "../../store.go", errNoFile},
		{"# Own\n[a link](@)", "#own", "#part", errNoAnchor},
		{"[a directory](@)", "../tests#part", "../tests#top", errNoAnchor},
		{"[lines](../store.go#@)", "L1-L3", "L4", errNoAnchor},
		{"See @.", "page.md", "gone.md", errNoFile},
		{"<https://github.com/execstore/mongostore#@>", "top", "gone", errNoAnchor},
		{"[a file](" + blobURL + "@)", "flow/flow.go", "flow/gone.go", errNoFile},
		{"[a tag](https://github.com/execstore/mongostore/blob/v0.1.0/@)", "docs/page.md", "docs/gone.md", errNoFile},
		{"[a package](" + godocURL + "@)", "", "/gone", errNoPackage},
		{"[a package](" + godocURL + "@)", "/flow", "/docs", errNoPackage},
		{"See " + godocURL + "#@.", "New", "Open", errNoSymbol},
		{"[a version](" + godocURL + "@)", "@v0.1.0/flow#Open", "@v0.1.0/flow#New", errNoSymbol},
		{"[a constant](" + godocURL + "/flow#@)", "Max", "Helper", errNoSymbol},
		{"[a variable](" + godocURL + "/flow#@)", "ErrX", "ErrY", errNoSymbol},
		{"[a type](" + godocURL + "/flow#@)", "Engine", "engine", errNoSymbol},
		{"[a method](" + godocURL + "/flow#@)", "Engine.Run", "Run", errNoSymbol},
		{"[a method](" + godocURL + "/flow#@)", "Clock.Now", "Clock.Run", errNoSymbol},
		{"[a field](" + godocURL + "/flow#@)", "Engine.Queue", "Engine.hidden", errNoSymbol},
		{"[a heading](" + godocURL + "/flow#@)", "hdr-Two_words", "hdr-Text", errNoSymbol},
		{"[an example](" + godocURL + "/flow#@)", "example-package", "example-Open", errNoSymbol},
		{"[an example](" + godocURL + "/flow#@)", "example-Engine.Run-Twice", "example-Engine.Run", errNoSymbol},
	} {
		require.Empty(t, brokenFixtureLinks(t, "docs/new.md", strings.Replace(c.text, "@", c.valid, 1)), c.text)
		problems := brokenFixtureLinks(t, "docs/new.md", strings.Replace(c.text, "@", c.broken, 1))
		require.Len(t, problems, 1, c.text)
		require.Contains(t, problems[0], c.broken+": "+c.want.Error())
	}
}

func TestLinkCheckerResolvesLinksInDocComments(t *testing.T) {
	t.Parallel()
	for link, isValid := range map[string]bool{
		"[Open]": true, "[*Engine]": true, "[Engine.Run]": true, "[Engine.Queue]": true, "[mongostore.New]": true, "[http.Gone]": true,
		"[New]": false, "[*Gone]": false, "[Engine.Gone]": false, "[mongostore.Open]": false,
	} {
		problems := brokenFixtureLinks(t, "flow/new.go", "package flow\n\n// F is like "+link+".\nfunc F() {}\n")
		require.Equal(t, isValid, len(problems) == 0, "%s: %v", link, problems)
	}
}

func TestLinkCheckerIgnoresOtherText(t *testing.T) {
	t.Parallel()
	for name, text := range map[string]string{
		"block.md":               "```go\nflow.Step[int](c)\n```\n",
		"span.md":                "`flow.Step[int](c)` <!-- [old](gone) -->",
		"external.md":            "[a link](https://example.com/docs/gone.md#part) [mail](mailto:a@example.com)",
		"paths_test.go":          `filepath.Join(dir, "gone.md"); filepath.Glob("docs/*.md"); fmt.Sprintf("docs/%s.md", name)`,
		"binary":                 "\x00 docs/gone.md",
		".git/COMMIT_EDITMSG":    "docs/gone.md",
		".bin/test.json":         "docs/gone.md",
		"tests/testdata/page.md": "[a link](gone.md)",
	} {
		require.Empty(t, brokenFixtureLinks(t, name, text), name)
	}
}

func TestAnchorsAreThoseOfGitHub(t *testing.T) {
	t.Parallel()
	for page, want := range map[string][]string{
		"# Two Words\n###### Deep ##\n":                       {"deep", "two-words"},
		"## The field `due_at`, and `_id_`\n":                 {"the-field-due_at-and-_id_"},
		"## outbox.Config: what's new?\n":                     {"outboxconfig-whats-new"},
		"## Read & write - größer\n":                          {"read--write---größer"},
		"## A [link](x.md), _stress_ and **bold**\n":          {"a-link-stress-and-bold"},
		"# Same\n# Same\n# Same 1\n# Same\n":                  {"same", "same-1", "same-1-1", "same-2"},
		"```sh\n# comment\n```\n# After\n":                    {"after"},
		"~~~\n```\n# comment\n~~~\n# After\n":                 {"after"},
		"````md\n```\n# comment\n```\n# too\n````\n# After\n": {"after"},
		"1. Item\n   ```sh\n   # comment\n   ```\n":           nil,
		"#tag\n<!--\n# Hidden\n-->\n<a id=\"Old\"></a>\n":     {"Old"},
	} {
		require.Equal(t, want, slices.Sorted(maps.Keys(anchors(page))), page)
	}
}
