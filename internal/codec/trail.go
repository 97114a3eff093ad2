package codec

import (
	"fmt"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// pathWriter is a BSON writer that tracks the current field path, which the driver's errors omit. It also
// limits the depth, because the driver would follow a cyclic value forever.
type trail struct {
	bson.ValueWriter // writes the next value
	open             []container
}

// container is a document or array that is being written, with its current key or item count.
type container struct {
	doc   bson.DocumentWriter
	array bson.ArrayWriter
	key   string
	items int
}

var errTooDeep = fmt.Errorf("is nested deeper than %d levels", maxDepth)

// start resets the writer for a new top-level document.
func (t *trail) start(w bson.ValueWriter) { t.ValueWriter, t.open = w, t.open[:0] }

func (t *trail) enter(c container, err error) error {
	if err == nil && len(t.open) == maxDepth {
		err = errTooDeep
	}
	t.open = append(t.open, c)
	return err
}

func (t *trail) here() *container { return &t.open[len(t.open)-1] }

func (t *trail) leave() container {
	c := *t.here()
	t.open = t.open[:len(t.open)-1]
	return c
}

func (t *trail) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := t.ValueWriter.WriteDocument()
	return t, t.enter(container{doc: doc}, err)
}

func (t *trail) WriteCodeWithScope(code string) (bson.DocumentWriter, error) {
	doc, err := t.ValueWriter.WriteCodeWithScope(code)
	return t, t.enter(container{doc: doc}, err)
}

func (t *trail) WriteArray() (bson.ArrayWriter, error) {
	array, err := t.ValueWriter.WriteArray()
	return t, t.enter(container{array: array}, err)
}

func (t *trail) WriteDocumentElement(key string) (_ bson.ValueWriter, err error) {
	c := t.here()
	c.key = key
	t.ValueWriter, err = c.doc.WriteDocumentElement(key)
	return t, err
}

func (t *trail) WriteArrayElement() (_ bson.ValueWriter, err error) {
	c := t.here()
	c.items++
	t.ValueWriter, err = c.array.WriteArrayElement()
	return t, err
}

func (t *trail) WriteDocumentEnd() error { return t.leave().doc.WriteDocumentEnd() }
func (t *trail) WriteArrayEnd() error    { return t.leave().array.WriteArrayEnd() }

// path returns the current field path, such as .items[2].price.
func (t *trail) path() string {
	var b strings.Builder
	for _, c := range t.open {
		switch {
		case c.items > 0:
			b.WriteString("[" + strconv.Itoa(c.items-1) + "]")
		case c.key != "":
			b.WriteString("." + c.key)
		}
	}
	return b.String()
}

// pathError is an encoding error together with the path of the field that caused it.
type placedError struct {
	path  string
	cause error
}

func (e *placedError) Unwrap() error { return e.cause }

func (e *placedError) Error() string {
	if e.path == "" {
		return e.cause.Error()
	}
	return e.path[1:] + ": " + e.cause.Error()
}
