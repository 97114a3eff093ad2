package main

import (
	"bytes"
	"fmt"
	"go/types"
	"slices"
	"strings"
)

// writer writes declarations that have no name themselves, so that the files of many
// releases stand side by side in one package.
type writer struct {
	code     bytes.Buffer
	imports  map[string]bool
	packages []*types.Package
}

func (w *writer) line(format string, args ...any) { fmt.Fprintf(&w.code, format+"\n", args...) }

// of is a type as it is written outside of its package.
func (w *writer) of(t types.Type) string {
	return types.TypeString(t, func(p *types.Package) string {
		w.imports[p.Path()] = true
		return p.Name()
	})
}

func (w *writer) name(o types.Object) string {
	w.imports[o.Pkg().Path()] = true
	return o.Pkg().Name() + "." + o.Name()
}

func (w *writer) pkg(p *types.Package) {
	w.line("\n// Package %s.", p.Path())
	for _, name := range p.Scope().Names() {
		o := p.Scope().Lookup(name)
		if !o.Exported() {
			continue
		}
		switch o := o.(type) {
		case *types.Const:
			w.constant(o)
		case *types.Var:
			w.line("var _ *%s = &%s", w.of(o.Type()), w.name(o)) // by pointer: exactly of this type
		case *types.Func:
			w.function(o)
		case *types.TypeName:
			w.typ(o)
		}
	}
}

// constant compares the value where the code is compiled: a key that stands twice in a
// map is an error.
func (w *writer) constant(c *types.Const) {
	w.line("var _ *%s = pointer(%s)", w.of(types.Default(c.Type())), w.name(c))
	w.line("var _ = map[bool]int{false: 0, %s == %s: 1}", w.name(c), c.Val().ExactString())
}

func (w *writer) function(f *types.Func) {
	sig := f.Signature()
	declared, given := w.typeParams(sig.TypeParams())
	if declared == "" {
		w.line("var _ %s = %s", w.signature(sig, nil), w.name(f))
		return
	}
	w.line("func _%s() {\nvar _ %s = %s%s\n}", declared, w.signature(sig, nil), w.name(f), given)
}

// signature leaves out the names of parameters; a receiver becomes the first of them.
func (w *writer) signature(sig *types.Signature, receiver types.Type) string {
	var in, out []*types.Var
	if receiver != nil {
		in = append(in, types.NewParam(0, nil, "", receiver))
	}
	for v := range sig.Params().Variables() {
		in = append(in, types.NewParam(0, nil, "", v.Type()))
	}
	for v := range sig.Results().Variables() {
		out = append(out, types.NewParam(0, nil, "", v.Type()))
	}
	return w.of(types.NewSignatureType(nil, nil, nil, types.NewTuple(in...), types.NewTuple(out...), sig.Variadic()))
}

// typeParams are those of a generic name, as they are declared and as they are given.
func (w *writer) typeParams(list *types.TypeParamList) (declared, given string) {
	if list.Len() == 0 {
		return "", ""
	}
	var names, constrained []string
	for p := range list.TypeParams() {
		names = append(names, p.Obj().Name())
		constrained = append(constrained, p.Obj().Name()+" "+w.of(p.Constraint()))
	}
	return "[" + strings.Join(constrained, ", ") + "]", "[" + strings.Join(names, ", ") + "]"
}

func (w *writer) typ(o *types.TypeName) {
	named := types.Unalias(o.Type()).(*types.Named)
	declared, given := w.typeParams(named.TypeParams())
	name := w.name(o) + given
	switch under := named.Underlying().(type) {
	case *types.Interface:
		w.iface(name, under)
	case *types.Struct:
		w.fields(name, declared, under)
	default:
		w.line("var _ = (*%s)((*%s)(nil)) // made of it", w.of(under), name)
	}
	if declared != "" || types.IsInterface(named) {
		return // the generic ones have no methods
	}
	w.methods(name, named)
	w.implements(name, named)
	if types.Comparable(named) && !isOpaque(named) {
		w.line("var _ map[%s]bool // comparable", name)
	}
}

// isOpaque is whether a type shows nothing that two values could be compared by.
func isOpaque(named *types.Named) bool {
	s, isStruct := named.Underlying().(*types.Struct)
	return isStruct && !slices.ContainsFunc(slices.Collect(s.Fields()), (*types.Var).Exported)
}

// fields names every field in a literal, and takes its address, which has exactly its type.
func (w *writer) fields(name, declared string, s *types.Struct) {
	var literal, addresses strings.Builder
	for f := range s.Fields() {
		if f.Exported() {
			fmt.Fprintf(&literal, "%s: x.%s, ", f.Name(), f.Name())
			fmt.Fprintf(&addresses, "var _ *%s = &x.%s\n", w.of(f.Type()), f.Name())
		}
	}
	if addresses.Len() > 0 {
		w.line("func _%s(x %s) {\n_ = %s{%s}\n%s}", declared, name, name, strings.TrimSuffix(literal.String(), ", "), &addresses)
	}
}

func (w *writer) methods(name string, named *types.Named) {
	for m := range named.Methods() {
		if !m.Exported() {
			continue
		}
		receiver := m.Signature().Recv().Type()
		of := name
		if _, isPointer := receiver.(*types.Pointer); isPointer {
			of = "(*" + name + ")"
		}
		w.line("var _ %s = %s.%s", w.signature(m.Signature(), receiver), of, m.Name())
	}
}

// iface has exactly these methods: who implements them implements it, and who has it can
// call them. One with methods that are not exported is only called.
func (w *writer) iface(name string, i *types.Interface) {
	var methods []string
	sealed := false
	for m := range i.Methods() {
		sealed = sealed || !m.Exported()
		if m.Exported() {
			methods = append(methods, m.Name()+strings.TrimPrefix(w.signature(m.Signature(), nil), "func"))
		}
	}
	literal := "interface{ " + strings.Join(methods, "; ") + " }"
	w.line("var _ %s = %s(nil)", literal, name)
	if !sealed {
		w.line("var _ %s = (%s)(nil)", name, literal)
	}
}

// implements names the interfaces that values of a type serve as.
func (w *writer) implements(name string, named *types.Named) {
	for _, p := range append(w.packages, types.Universe.Lookup("error").Pkg()) {
		for _, o := range interfacesOf(p) {
			iface := o.Type().Underlying().(*types.Interface)
			as := o.Name()
			if p != nil {
				as = p.Name() + "." + as
			}
			switch {
			case types.Implements(named, iface):
				w.line("var _ %s = *new(%s)", as, name)
			case types.Implements(types.NewPointer(named), iface):
				w.line("var _ %s = new(%s)", as, name)
			}
		}
	}
}

// interfacesOf are those that a package exports; of no package it is error.
func interfacesOf(p *types.Package) (all []types.Object) {
	if p == nil {
		return []types.Object{types.Universe.Lookup("error")}
	}
	for _, name := range p.Scope().Names() {
		o, isType := p.Scope().Lookup(name).(*types.TypeName)
		if isType && o.Exported() && types.IsInterface(o.Type()) {
			all = append(all, o)
		}
	}
	return all
}
