package jsonmerge

import (
	"bytes"
	"cmp"
)

// node is a value in a JSON text. Its children are parsed on first use. A nil node has no children.
type node struct {
	member        // the JSON name and value; the root and array items have no name, and a placeholder has no value
	parent        *node
	indexInParent int

	memberIndex                *parsedObject
	children                   []*node
	absentMembersPatchesMayAdd []*node // members that the JSON object lacks, but that the merge may add

	omitFromDecoding   bool // do not decode this top-level member: it is irrelevant to the merge, or undecodable
	cannotCopyVerbatim bool // true if this stored value cannot be copied to the merged JSON byte for byte
}

func newTree(text []byte) *node { return &node{member: member{value: bytes.TrimSpace(text)}} }

func (n *node) startsWith(firstByte byte) bool {
	return n != nil && len(n.value) > 0 && n.value[0] == firstByte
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
	if n.memberIndex == nil {
		n.memberIndex = &parsedObject{}
		s, _ := newScanner(n.value, n.value[0])
		for m, ok := s.nextMember(n.startsWith('{'), nil); ok; m, ok = s.nextMember(n.startsWith('{'), nil) {
			n.memberIndex.members = append(n.memberIndex.members, m)
			n.children = append(n.children, &node{member: m, parent: n, indexInParent: len(n.children)})
		}
	}
	return n.children
}

func (n *node) findMember(name []byte) *node {
	return n.findMemberUsingIndexFunc((*parsedObject).indexOf, name)
}

func (n *node) findMemberIgnoringCase(name []byte) *node {
	return n.findMemberUsingIndexFunc((*parsedObject).indexOfIgnoringCase, name)
}

func (n *node) findMemberUsingIndexFunc(indexOf func(*parsedObject, []byte) int, name []byte) *node {
	if !n.startsWith('{') || len(n.elements()) == 0 {
		return nil
	}
	if at := indexOf(n.memberIndex, name); at >= 0 {
		return n.children[at]
	}
	return nil
}

// addValuelessMemberToPatch adds a member without a value to a JSON object, as a target for later patches. The member is
// left out of the output unless a patch gives it content.
func (n *node) addValuelessMemberToPatch(key []byte) *node {
	p := &node{member: member{quotedName: key, name: unquote(key)}, parent: n}
	n.absentMembersPatchesMayAdd = append(n.absentMembersPatchesMayAdd, p)
	return p
}

// findAtSamePathIn returns the node at the same path as n in another tree, or nil.
func (n *node) findAtSamePathIn(root *node) *node {
	if n.parent == nil {
		return root
	}
	parent := n.parent.findAtSamePathIn(root)
	switch {
	case n.quotedName != nil:
		return cmp.Or(parent.findMember(n.name), parent.findMemberIgnoringCase(n.name))
	case parent.startsWith('[') && n.indexInParent < len(parent.elements()):
		return parent.elements()[n.indexInParent]
	}
	return nil
}

func (n *node) depth() (depth int) {
	for ; n.parent != nil; n = n.parent {
		depth++
	}
	return depth
}

func (n *node) markCannotCopyVerbatim() {
	for ; n != nil && !n.cannotCopyVerbatim; n = n.parent {
		n.cannotCopyVerbatim = true
	}
}

func (n *node) setChildrenOmittedFromDecoding(omit bool) {
	for _, child := range n.elements() {
		child.omitFromDecoding = omit
	}
}

func (n *node) isOmittedFromDecoding() bool {
	return n != nil && (n.omitFromDecoding || n.parent.isOmittedFromDecoding())
}

// patch is one edit of a JSON node. If newKey is set, the patch renames the node. Otherwise it replaces the
// node's value with newValue, or removes the node if newValue is nil.
type patch struct {
	target           *node
	newKey, newValue []byte
}

type patchRenderer struct {
	replacementKeyByNode, replacementValueByNode map[*node][]byte
	hasPatchedDescendant                         map[*node]bool
	includeOmittedMembers                        bool
}

// renderPatchedJSON returns the JSON text of root with the patches applied. If a patch replaces a whole object or array,
// patches inside it are ignored. Members marked omitFromDecoding are written only if includeOmitted is true.
func renderPatchedJSON(root *node, patches []*patch, includeOmitted bool) []byte {
	r := patchRenderer{replacementKeyByNode: map[*node][]byte{}, replacementValueByNode: map[*node][]byte{},
		hasPatchedDescendant: map[*node]bool{}, includeOmittedMembers: includeOmitted}
	for _, child := range root.elements() {
		r.hasPatchedDescendant[root] = r.hasPatchedDescendant[root] || child.omitFromDecoding && !includeOmitted
	}
	for _, p := range patches {
		if p.newKey != nil {
			r.replacementKeyByNode[p.target] = p.newKey
		} else {
			r.replacementValueByNode[p.target] = p.newValue
		}
		for n := p.target.parent; n != nil && !r.hasPatchedDescendant[n]; n = n.parent {
			r.hasPatchedDescendant[n] = true
		}
	}
	if !r.hasPatchedDescendant[root] {
		return root.value
	}
	return r.appendContainer(nil, root)
}

func (r *patchRenderer) appendContainer(dst []byte, n *node) []byte {
	opening, closing := n.brackets()
	dst = append(dst, opening)
	for _, children := range [][]*node{n.elements(), n.absentMembersPatchesMayAdd} {
		for _, child := range children {
			if r.includeOmittedMembers || !child.omitFromDecoding {
				dst = r.appendChild(dst, child)
			}
		}
	}
	return append(dst, closing)
}

func (r *patchRenderer) appendChild(dst []byte, n *node) []byte {
	key, renamed := r.replacementKeyByNode[n]
	if !renamed {
		key = n.quotedName
	}
	value, patched := r.replacementValueByNode[n]
	switch {
	case patched:
		return appendElement(dst, key, value)
	case r.hasPatchedDescendant[n]:
		return r.appendContainer(appendElement(dst, key, []byte{}), n)
	}
	return appendElement(dst, key, n.value)
}

// brackets returns the delimiters of n. A null or absent value gets braces, so that members can be added.
func (n *node) brackets() (opening, closing byte) {
	if n.startsWith('[') {
		return '[', ']'
	}
	return '{', '}'
}

// appendElement appends a JSON object member to dst, or an array item if key is nil. A nil value is skipped.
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
