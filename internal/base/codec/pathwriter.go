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
	bson.ValueWriter // the underlying writer for the next value
	openContainers   []openContainer
}

type openContainer struct {
	docWriter   bson.DocumentWriter
	arrayWriter bson.ArrayWriter
	currentKey  string
	itemCount   int
}

var errTooDeep = fmt.Errorf("is nested deeper than %d levels", maxDocumentDepth)

func (w *pathWriter) reset(doc bson.ValueWriter) {
	w.ValueWriter = doc
	w.openContainers = w.openContainers[:0]
}

func (w *pathWriter) pushContainer(c openContainer, err error) error {
	if err == nil && len(w.openContainers) == maxDocumentDepth {
		err = errTooDeep
	}
	w.openContainers = append(w.openContainers, c)
	return err
}

func (w *pathWriter) innermostContainer() *openContainer {
	return &w.openContainers[len(w.openContainers)-1]
}

func (w *pathWriter) popContainer() openContainer {
	c := *w.innermostContainer()
	w.openContainers = w.openContainers[:len(w.openContainers)-1]
	return c
}

func (w *pathWriter) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteDocument()
	return w, w.pushContainer(openContainer{docWriter: doc}, err)
}

func (w *pathWriter) WriteCodeWithScope(code string) (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteCodeWithScope(code)
	return w, w.pushContainer(openContainer{docWriter: doc}, err)
}

func (w *pathWriter) WriteArray() (bson.ArrayWriter, error) {
	array, err := w.ValueWriter.WriteArray()
	return w, w.pushContainer(openContainer{arrayWriter: array}, err)
}

func (w *pathWriter) WriteDocumentElement(key string) (_ bson.ValueWriter, err error) {
	c := w.innermostContainer()
	c.currentKey = key
	w.ValueWriter, err = c.docWriter.WriteDocumentElement(key)
	return w, err
}

func (w *pathWriter) WriteArrayElement() (_ bson.ValueWriter, err error) {
	c := w.innermostContainer()
	c.itemCount++
	w.ValueWriter, err = c.arrayWriter.WriteArrayElement()
	return w, err
}

func (w *pathWriter) WriteDocumentEnd() error { return w.popContainer().docWriter.WriteDocumentEnd() }
func (w *pathWriter) WriteArrayEnd() error    { return w.popContainer().arrayWriter.WriteArrayEnd() }

// currentFieldPath returns the current field path, such as .items[2].price.
func (w *pathWriter) currentFieldPath() string {
	var b strings.Builder
	for _, c := range w.openContainers {
		switch {
		case c.itemCount > 0:
			b.WriteString("[" + strconv.Itoa(c.itemCount-1) + "]")
		case c.currentKey != "":
			b.WriteString("." + c.currentKey)
		}
	}
	return b.String()
}

type fieldPathError struct {
	fieldPath string
	cause     error
}

func (e *fieldPathError) Unwrap() error { return e.cause }

func (e *fieldPathError) Error() string {
	if e.fieldPath == "" {
		return e.cause.Error()
	}
	return e.fieldPath[1:] + ": " + e.cause.Error()
}
