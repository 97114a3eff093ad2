package jsonmerge

import (
	"bytes"
	"cmp"
)

// node is a value in a JSON text. Its children are parsed on first use. A nil node has no children.
type node struct {
	member // key and name are nil for the root and for items; value is nil for a placeholder
	parent *node
	place  int // among the children of parent

	index        *object
	children     []*node
	placeholders []*node // members that the object lacks, and that a patch may fill

	skipped   bool // a top-level member that is left out of the texts given to the type
	rewritten bool // a stored value that cannot be kept byte for byte
}

func newTree(text []byte) *node { return &node{member: member{value: bytes.TrimSpace(text)}} }

func (n *node) is(bracket byte) bool { return n != nil && len(n.value) > 0 && n.value[0] == bracket }
func (n *node) isNull() bool         { return n.is('n') }
func (n *node) isContainer() bool    { return n.is('{') || n.is('[') }

func (n *node) equals(other *node) bool {
	return n != nil && other != nil && bytes.Equal(n.value, other.value)
}

// kids returns the members of an object or the items of an array.
func (n *node) kids() []*node {
	if !n.isContainer() {
		return nil
	}
	if n.index == nil {
		n.index = &object{}
		s, _ := open(n.value, n.value[0])
		for m, ok := s.next(n.is('{'), nil); ok; m, ok = s.next(n.is('{'), nil) {
			n.index.members = append(n.index.members, m)
			n.children = append(n.children, &node{member: m, parent: n, place: len(n.children)})
		}
	}
	return n.children
}

// find returns the member of that name, or nil.
func (n *node) find(name []byte) *node { return n.lookup((*object).position, name) }

// findFolded is find ignoring case.
func (n *node) findFolded(name []byte) *node { return n.lookup((*object).foldedPosition, name) }

func (n *node) lookup(position func(*object, []byte) int, name []byte) *node {
	if !n.is('{') || len(n.kids()) == 0 {
		return nil
	}
	if at := position(n.index, name); at >= 0 {
		return n.children[at]
	}
	return nil
}

// placeholder adds a member that is rendered only if it, or a placeholder in it, is patched.
func (n *node) placeholder(key []byte) *node {
	p := &node{member: member{key: key, name: unescaped(key)}, parent: n}
	n.placeholders = append(n.placeholders, p)
	return p
}

// in returns the node that has the path of n in another tree, or nil.
func (n *node) in(root *node) *node {
	if n.parent == nil {
		return root
	}
	parent := n.parent.in(root)
	switch {
	case n.key != nil:
		return cmp.Or(parent.find(n.name), parent.findFolded(n.name))
	case parent.is('[') && n.place < len(parent.kids()):
		return parent.kids()[n.place]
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

func (n *node) skipAll(skipped bool) {
	for _, kid := range n.kids() {
		kid.skipped = skipped
	}
}

func (n *node) withinSkipped() bool { return n != nil && (n.skipped || n.parent.withinSkipped()) }

// patch changes the key of a node if key is set, and otherwise its value. A nil value removes the node.
type patch struct {
	at         *node
	key, value []byte
}

// renderer writes a tree with patches.
type renderer struct {
	keys, values map[*node][]byte
	dirty        map[*node]bool // nodes with a patched descendant
	all          bool           // include skipped members
}

// render returns the text of root with the patches applied. A patched value hides the patches within it.
func render(root *node, patches []*patch, withSkipped bool) []byte {
	r := renderer{keys: map[*node][]byte{}, values: map[*node][]byte{}, dirty: map[*node]bool{}, all: withSkipped}
	for _, kid := range root.kids() {
		r.dirty[root] = r.dirty[root] || kid.skipped && !withSkipped
	}
	for _, p := range patches {
		if p.key != nil {
			r.keys[p.at] = p.key
		} else {
			r.values[p.at] = p.value
		}
		for n := p.at.parent; n != nil && !r.dirty[n]; n = n.parent {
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
	for _, kids := range [][]*node{n.kids(), n.placeholders} {
		for _, kid := range kids {
			if r.all || !kid.skipped {
				dst = r.appendKid(dst, kid)
			}
		}
	}
	return append(dst, closing)
}

func (r *renderer) appendKid(dst []byte, n *node) []byte {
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
	if n.is('[') {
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
