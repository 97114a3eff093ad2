package docs_test

import (
	"go/ast"
	"go/doc"
	"go/doc/comment"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"regexp"
	"strings"
)

var (
	symbolInBrackets = regexp.MustCompile(`[ (]\[\*?(?:([a-z]+)\.)?([A-Z]+[a-z]\w*(?:\.\w+)?)\]`) // not a placeholder such as [FORM]
	packageDirs      = map[string]string{
		"mongostore": ".", "flow": "flow", "outbox": "outbox", "monitor": "monitor", "mongostoretest": "mongostoretest",
	}
)

// findSymbolLinks returns the links to this project's names in one line of a Go file.
func findSymbolLinks(name, line string) []docLink {
	if !strings.HasPrefix(strings.TrimSpace(line), "// ") { // code in a comment is indented with a tab
		return nil
	}
	var links []docLink
	for _, m := range symbolInBrackets.FindAllStringSubmatch(line, -1) {
		dir, isOurs := packageDirs[m[1]]
		if m[1] == "" {
			dir, isOurs = path.Dir(name), true
		}
		if isOurs {
			links = append(links, docLink{kind: symbolLink, text: m[0][1:], path: dir, anchor: m[2]})
		}
	}
	return links
}

// godocAnchors returns the anchors of the page that pkg.go.dev shows for the package in dir.
func godocAnchors(tree fs.FS, dir string) (map[string]bool, error) {
	pkg, err := readPackageDoc(tree, dir)
	if err != nil {
		return nil, err
	}
	found := anchorSet{}
	found.add("pkg-", "overview", "index", "examples", "constants", "variables", "functions", "types")
	found.add("section-", "readme", "documentation", "sourcefiles", "directories")
	for _, b := range pkg.Parser().Parse(pkg.Doc).Content {
		if h, is := b.(*comment.Heading); is {
			found[h.DefaultID()] = true
		}
	}
	found.addExamples("package", pkg.Examples)
	found.addValues(pkg.Consts, pkg.Vars)
	found.addFuncs("", pkg.Funcs)
	for _, t := range pkg.Types {
		found[t.Name] = true
		found.addExamples(t.Name, t.Examples)
		found.addValues(t.Consts, t.Vars)
		found.addFuncs("", t.Funcs)
		found.addFuncs(t.Name+".", t.Methods)
		found.addFields(t)
	}
	return found, nil
}

// readPackageDoc returns the exported declarations and the examples of the package in dir.
func readPackageDoc(tree fs.FS, dir string) (*doc.Package, error) {
	names, err := fs.Glob(tree, path.Join(dir, "*.go"))
	if err != nil || len(names) == 0 {
		return nil, errNoPackage
	}
	positions := token.NewFileSet()
	var files []*ast.File
	for _, name := range names {
		source, err := fs.ReadFile(tree, name)
		if err != nil {
			return nil, err
		}
		file, err := parser.ParseFile(positions, name, source, parser.ParseComments)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	return doc.NewFromFiles(positions, files, dir)
}

type anchorSet map[string]bool

func (s anchorSet) add(prefix string, names ...string) {
	for _, name := range names {
		s[prefix+name] = true
	}
}

func (s anchorSet) addValues(constants, variables []*doc.Value) {
	for _, v := range append(constants, variables...) {
		s.add("", v.Names...)
	}
}

func (s anchorSet) addFuncs(prefix string, funcs []*doc.Func) {
	for _, f := range funcs {
		s[prefix+f.Name] = true
		s.addExamples(prefix+f.Name, f.Examples)
	}
}

func (s anchorSet) addExamples(symbol string, examples []*doc.Example) {
	for _, e := range examples {
		anchor := "example-" + symbol
		if e.Suffix != "" {
			anchor += "-" + strings.ToUpper(e.Suffix[:1]) + e.Suffix[1:]
		}
		s[anchor] = true
	}
}

// addFields adds the fields of a struct, or the methods of an interface.
func (s anchorSet) addFields(t *doc.Type) {
	var fields []*ast.Field
	switch definition := t.Decl.Specs[0].(*ast.TypeSpec).Type.(type) {
	case *ast.StructType:
		fields = definition.Fields.List
	case *ast.InterfaceType:
		fields = definition.Methods.List
	}
	for _, field := range fields {
		for _, name := range field.Names {
			s[t.Name+"."+name.Name] = true
		}
	}
}
