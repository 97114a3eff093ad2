package jsonmerge

import (
	"bytes"
	"cmp"
)

// node is a value in a JSON text. Its children are parsed on first use. A nil node has no children.
type node struct {
	member   // key and name are nil for the root and for array items; value is nil for a placeholder
	parent   *node
	position int // index in parent.children

	index        *object
	children     []*node
	placeholders []*node // members that the object lacks, and that a patch may fill

	skipped   bool // a top-level member that is omitted from the texts passed to the decoder
	rewritten bool // a stored value that cannot be kept byte for byte
}

func newTree(text []byte) *node { return &node{member: member{value: bytes.TrimSpace(text)}} }

func (n *node) startsWith(bracket byte) bool {
	return n != nil && len(n.value) > 0 && n.value[0] == bracket
}
func (n *node) isNull() bool      { return n.startsWith('n') }
func (n *node) isContainer() bool { return n.startsWith('{') || n.startsWith('[') }

func (n *node) equals(other *node) bool {
	return n != nil && other != nil && bytes.Equal(n.value, other.value)
}

// elements returns the members of an object or the items of an array, parsing them on first use.
func (n *node) elements() []*node {
	if !n.isContainer() {
		return nil
	}
	if n.index == nil {
		n.index = &object{}
		s, _ := newScanner(n.value, n.value[0])
		for m, ok := s.next(n.startsWith('{'), nil); ok; m, ok = s.next(n.startsWith('{'), nil) {
			n.index.members = append(n.index.members, m)
			n.children = append(n.children, &node{member: m, parent: n, position: len(n.children)})
		}
	}
	return n.children
}

// find returns the member with the given name, or nil.
func (n *node) find(name []byte) *node { return n.lookup((*object).indexOf, name) }

// findFolded is like find but ignores case.
func (n *node) findFolded(name []byte) *node { return n.lookup((*object).foldedIndexOf, name) }

func (n *node) lookup(position func(*object, []byte) int, name []byte) *node {
	if !n.startsWith('{') || len(n.elements()) == 0 {
		return nil
	}
	if at := position(n.index, name); at >= 0 {
		return n.children[at]
	}
	return nil
}

// addPlaceholder adds a member that is rendered only if a patch sets its value or that of a nested
// placeholder.
func (n *node) addPlaceholder(key []byte) *node {
	p := &node{member: member{key: key, name: unquote(key)}, parent: n}
	n.placeholders = append(n.placeholders, p)
	return p
}

// counterpartIn returns the node at the same path as n in another tree, or nil.
func (n *node) counterpartIn(root *node) *node {
	if n.parent == nil {
		return root
	}
	parent := n.parent.counterpartIn(root)
	switch {
	case n.key != nil:
		return cmp.Or(parent.find(n.name), parent.findFolded(n.name))
	case parent.startsWith('[') && n.position < len(parent.elements()):
		return parent.elements()[n.position]
	}
	return nil
}

func (n *node) depth() (depth int) {
	for ; n.parent != nil; n = n.parent {
		depth++
	}
	return depth
}

func (n *node) markRewritten() {
	for ; n != nil && !n.rewritten; n = n.parent {
		n.rewritten = true
	}
}

func (n *node) setChildrenSkipped(skipped bool) {
	for _, child := range n.elements() {
		child.skipped = skipped
	}
}

func (n *node) isInSkippedMember() bool {
	return n != nil && (n.skipped || n.parent.isInSkippedMember())
}

// patch changes the key of a node if key is set, and otherwise its value. A nil value removes the node.
type patch struct {
	target     *node
	key, value []byte
}

// renderer serialises a tree with patches applied.
type renderer struct {
	keys, values   map[*node][]byte
	dirty          map[*node]bool // nodes with a patched descendant
	includeSkipped bool
}

// render returns the text of root with the patches applied. A patch of a value overrides patches of its
// descendants.
func render(root *node, patches []*patch, withSkipped bool) []byte {
	r := renderer{keys: map[*node][]byte{}, values: map[*node][]byte{}, dirty: map[*node]bool{}, includeSkipped: withSkipped}
	for _, child := range root.elements() {
		r.dirty[root] = r.dirty[root] || child.skipped && !withSkipped
	}
	for _, p := range patches {
		if p.key != nil {
			r.keys[p.target] = p.key
		} else {
			r.values[p.target] = p.value
		}
		for n := p.target.parent; n != nil && !r.dirty[n]; n = n.parent {
			r.dirty[n] = true
		}
	}
	if !r.dirty[root] {
		return root.value
	}
	return r.appendContainer(nil, root)
}

func (r *renderer) appendContainer(dst []byte, n *node) []byte {
	opening, closing := n.brackets()
	dst = append(dst, opening)
	for _, children := range [][]*node{n.elements(), n.placeholders} {
		for _, child := range children {
			if r.includeSkipped || !child.skipped {
				dst = r.appendChild(dst, child)
			}
		}
	}
	return append(dst, closing)
}

func (r *renderer) appendChild(dst []byte, n *node) []byte {
	key, renamed := r.keys[n]
	if !renamed {
		key = n.key
	}
	value, patched := r.values[n]
	switch {
	case patched:
		return appendElement(dst, key, value)
	case r.dirty[n]:
		return r.appendContainer(appendElement(dst, key, []byte{}), n)
	}
	return appendElement(dst, key, n.value)
}

// brackets treats null and placeholders as objects, which they become when a patch adds a member.
func (n *node) brackets() (opening, closing byte) {
	if n.startsWith('[') {
		return '[', ']'
	}
	return '{', '}'
}

// appendElement appends a member, or an item if key is nil. A nil value appends nothing.
func appendElement(dst, key, value []byte) []byte {
	switch {
	case value == nil:
		return dst
	case key != nil:
		return appendMember(dst, key, value)
	case dst[len(dst)-1] != '[':
		dst = append(dst, ',')
	}
	return append(dst, value...)
}
