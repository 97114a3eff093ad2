package docs_test

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestLinksResolve checks the links of every page, and the references to pages in every text file.
func TestLinksResolve(t *testing.T) {
	t.Parallel()
	files := maps.Clone(repositoryFiles(t))
	delete(files, "tests/docs/links_fixtures_test.go") // its links are broken on purpose
	for _, problem := range brokenLinks(os.DirFS(root), files) {
		t.Error(problem)
	}
	for _, name := range []string{
		"README.md", "Makefile", "flow/doc.go", "cmd/mongostore/exit.go", "cmd/mongostore/help.go", ".github/ISSUE_TEMPLATE/bug_report.yml",
	} {
		require.NotEmpty(t, findLinks(name, files[name]), "the patterns must match %s", name)
	}
}

type linkKind int

const (
	relativeLink   linkKind = iota // the target of a Markdown link or image, or of an HTML tag in a page
	repositoryLink                 // the URL of a file on GitHub
	packageLink                    // the URL of a package on pkg.go.dev
	pageMention                    // the path of a page in any text
	symbolLink                     // a name in brackets in a doc comment
)

type docLink struct {
	kind         linkKind
	line         int
	text         string // as written
	path, anchor string
}

// brokenLinks returns a description of each link in files that does not resolve in tree.
func brokenLinks(tree fs.FS, files map[string]string) []string {
	c := linkChecker{tree: tree, pageAnchors: map[string]map[string]bool{}, packageAnchors: map[string]map[string]bool{}}
	var problems []string
	for _, name := range slices.Sorted(maps.Keys(files)) {
		for _, l := range findLinks(name, files[name]) {
			if err := c.check(name, l); err != nil {
				problems = append(problems, fmt.Sprintf("%s:%d: %s: %v", name, l.line, l.text, err))
			}
		}
	}
	return problems
}

var (
	// linkTarget matches an inline link or image, a link definition, or an HTML attribute.
	linkTarget = regexp.MustCompile(`\]\(\s*<?([^)\s>]+)|^ {0,3}\[[^\]^]+\]:\s+<?([^\s>]+)|\b(?:src|href)=["']([^"']+)`)
	urlScheme  = regexp.MustCompile(`^(?:[a-z]+:|//)`)
	anyURL     = regexp.MustCompile(`[a-z]+://[^\s)>"']+`)

	repositoryURL = regexp.MustCompile(modulePattern + `(?:/(?:blob|tree|raw)/[\w.-]+/([\w./%-]*[\w/])` + anchorPattern + `|#([\w-]+))`)
	packageURL    = regexp.MustCompile(`pkg\.go\.dev/` + modulePattern + versionPattern + `((?:/[\w-]+)*)` + versionPattern + symbolPattern)
	pagePath      = regexp.MustCompile(`("?)([\w./$%-]*\w\.md)\b` + anchorPattern + `("?)`)
	escapedSpace  = strings.NewReplacer(`\n`, " ", `\t`, " ")
)

const (
	anchorPattern  = `(?:#([\pL\pN_-]+))?`
	modulePattern  = `github\.com/execstore/mongostore`
	versionPattern = `(?:@[\w.-]*\w)?`
	symbolPattern  = `/?(?:\?[\w=&]*)?(?:#([\w.-]*\w))?`
)

// findLinks returns the links of a file that lead into this repository or to its packages.
func findLinks(name, text string) []docLink {
	var prose []string
	if isPage(name) {
		prose = strings.Split(withoutCode(text), "\n")
	}
	var links []docLink
	var isOutput bool // in the expected output of an example, brackets are no links
	for i, line := range strings.Split(text, "\n") {
		comment, isComment := strings.CutPrefix(strings.TrimSpace(line), "// ")
		isOutput = isComment && (isOutput || strings.HasPrefix(comment, "Output:"))
		var found []docLink
		if isPage(name) {
			found = findRelativeLinks(prose[i])
		} else if path.Ext(name) == ".go" && !isOutput {
			found = findSymbolLinks(name, line)
		}
		for _, l := range found {
			line = strings.ReplaceAll(line, "("+l.text+")", "") // so that it is not reported again as a mention
		}
		for _, l := range slices.Concat(found, findURLs(line), findMentions(line)) {
			l.line = i + 1
			links = append(links, l)
		}
	}
	return links
}

func findRelativeLinks(line string) []docLink {
	var links []docLink
	for _, m := range linkTarget.FindAllStringSubmatch(line, -1) {
		if target := cmp.Or(m[1:]...); !urlScheme.MatchString(target) {
			file, anchor, _ := strings.Cut(target, "#")
			file, _, _ = strings.Cut(file, "?")
			links = append(links, docLink{kind: relativeLink, text: target, path: file, anchor: anchor})
		}
	}
	return links
}

func findURLs(line string) []docLink {
	if !strings.Contains(line, "/execstore/") {
		return nil
	}
	var links []docLink
	for _, m := range repositoryURL.FindAllStringSubmatch(packageURL.ReplaceAllString(line, ""), -1) {
		links = append(links, docLink{kind: repositoryLink, text: m[0], path: m[1], anchor: m[2] + m[3]})
	}
	for _, m := range packageURL.FindAllStringSubmatch(line, -1) {
		links = append(links, docLink{kind: packageLink, text: m[0], path: m[1], anchor: m[2]})
	}
	return links
}

func findMentions(line string) []docLink {
	if !strings.Contains(line, ".md") {
		return nil
	}
	line = repositoryURL.ReplaceAllString(anyURL.ReplaceAllString(escapedSpace.Replace(line), ""), "")
	var links []docLink
	for _, m := range pagePath.FindAllStringSubmatch(line, -1) {
		file, anchor := m[2], m[3]
		// A string that is only a file name is an argument of filepath.Join, and its directory is unknown.
		isPathElement := m[1] != "" && m[4] != "" && anchor == "" && !strings.Contains(file, "/")
		if !isPathElement && !strings.ContainsAny(file, "$%") {
			links = append(links, docLink{kind: pageMention, text: strings.Trim(m[0], `"`), path: file, anchor: anchor})
		}
	}
	return links
}

// linkChecker resolves links in a tree, and caches the anchors of their targets.
type linkChecker struct {
	tree                        fs.FS
	pageAnchors, packageAnchors map[string]map[string]bool
}

var (
	errNoFile    = errors.New("no such file")
	errNoAnchor  = errors.New("no such anchor")
	errNoPackage = errors.New("no such package")
	errNoSymbol  = errors.New("no such symbol")
)

// check resolves a link of the file source.
func (c linkChecker) check(source string, l docLink) error {
	dir := path.Dir(source)
	if unescaped, err := url.PathUnescape(l.path); err == nil {
		l.path = unescaped
	}
	switch {
	case l.kind == packageLink || l.kind == symbolLink:
		return c.checkSymbol(path.Join(".", l.path), l.anchor)
	case l.kind == repositoryLink || strings.HasPrefix(l.path, "/"):
		return c.checkFile(path.Join(".", l.path), l.anchor)
	case l.path == "":
		return c.checkFile(source, l.anchor)
	case l.kind == relativeLink:
		return c.checkFile(path.Join(dir, l.path), l.anchor)
	}
	// A mention may start at the file's directory, at the root, or in the manual. The first page that exists counts.
	for _, start := range []string{dir, ".", "docs"} {
		if err := c.checkFile(path.Join(start, l.path), l.anchor); !errors.Is(err, errNoFile) {
			return err
		}
	}
	return errNoFile
}

var lineAnchor = regexp.MustCompile(`^(?:L\d+-)?L(\d+)$`)

func (c linkChecker) checkFile(name, anchor string) error {
	info, err := fs.Stat(c.tree, name)
	switch {
	case err != nil:
		return errNoFile
	case anchor == "":
		return nil
	case info.IsDir():
		return c.checkFile(path.Join(name, "README.md"), anchor)
	}
	text, err := fs.ReadFile(c.tree, name)
	if err != nil {
		return err
	}
	if m := lineAnchor.FindStringSubmatch(anchor); m != nil && !isPage(name) {
		if line, _ := strconv.Atoi(m[1]); line <= strings.Count(string(text), "\n") {
			return nil
		}
	}
	if isPage(name) && c.pageAnchors[name] == nil {
		c.pageAnchors[name] = anchors(string(text))
	}
	if !c.pageAnchors[name][anchor] {
		return errNoAnchor
	}
	return nil
}

func (c linkChecker) checkSymbol(dir, anchor string) (err error) {
	if c.packageAnchors[dir] == nil {
		if c.packageAnchors[dir], err = godocAnchors(c.tree, dir); err != nil {
			return err
		}
	}
	if anchor != "" && !c.packageAnchors[dir][anchor] {
		return errNoSymbol
	}
	return nil
}
