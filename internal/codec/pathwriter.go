package codec

import (
	"fmt"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// pathWriter is a BSON writer that tracks the current field path, which the driver's errors omit. It also
// limits the depth, because the driver would follow a cyclic value forever.
type pathWriter struct {
	bson.ValueWriter // writes the next value
	stack            []container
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
func (w *pathWriter) start(doc bson.ValueWriter) { w.ValueWriter, w.stack = doc, w.stack[:0] }

func (w *pathWriter) push(c container, err error) error {
	if err == nil && len(w.stack) == maxDepth {
		err = errTooDeep
	}
	w.stack = append(w.stack, c)
	return err
}

func (w *pathWriter) current() *container { return &w.stack[len(w.stack)-1] }

func (w *pathWriter) pop() container {
	c := *w.current()
	w.stack = w.stack[:len(w.stack)-1]
	return c
}

func (w *pathWriter) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteDocument()
	return w, w.push(container{doc: doc}, err)
}

func (w *pathWriter) WriteCodeWithScope(code string) (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteCodeWithScope(code)
	return w, w.push(container{doc: doc}, err)
}

func (w *pathWriter) WriteArray() (bson.ArrayWriter, error) {
	array, err := w.ValueWriter.WriteArray()
	return w, w.push(container{array: array}, err)
}

func (w *pathWriter) WriteDocumentElement(key string) (_ bson.ValueWriter, err error) {
	c := w.current()
	c.key = key
	w.ValueWriter, err = c.doc.WriteDocumentElement(key)
	return w, err
}

func (w *pathWriter) WriteArrayElement() (_ bson.ValueWriter, err error) {
	c := w.current()
	c.items++
	w.ValueWriter, err = c.array.WriteArrayElement()
	return w, err
}

func (w *pathWriter) WriteDocumentEnd() error { return w.pop().doc.WriteDocumentEnd() }
func (w *pathWriter) WriteArrayEnd() error    { return w.pop().array.WriteArrayEnd() }

// path returns the current field path, such as .items[2].price.
func (w *pathWriter) path() string {
	var b strings.Builder
	for _, c := range w.stack {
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
type pathError struct {
	path  string
	cause error
}

func (e *pathError) Unwrap() error { return e.cause }

func (e *pathError) Error() string {
	if e.path == "" {
		return e.cause.Error()
	}
	return e.path[1:] + ": " + e.cause.Error()
}
