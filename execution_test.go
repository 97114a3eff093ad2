package mongostore

import (
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/codec"
)

type (
	plainExecution    struct{ Header }
	embeddedBase      struct{ Header }
	indirectExecution struct {
		embeddedBase
		N int
	}
	genericExecution[M any] struct {
		Header
		Memory M `json:"memory"`
	}
	pointerMarshaler struct {
		Header
		N int
	}
	hidesField struct {
		Header
		Status int
	}
	hidesJSON struct {
		Header
		State string `json:"status"`
	}
	hidesNothing struct {
		Header
		Status2 string `json:"-"`
		State   string `json:"Status"`
	}
	ambiguousStatus struct {
		Header
		Other
	}
	Other               struct{ Status string }
	embedsHeaderPointer struct{ *Header }
	embedsTime          struct {
		Header
		time.Time
	}
	embedsRawMessage struct {
		Header
		json.RawMessage
	}
	hasTimeField struct {
		Header
		At time.Time
	}
	hiddenMethod struct {
		Header
		X int
	}
)

func (o *pointerMarshaler) MarshalJSON() ([]byte, error) { return json.Marshal(o.N) }

type valueMarshaler struct {
	Header
	N int
}

func (o valueMarshaler) MarshalJSON() ([]byte, error) { return json.Marshal(o.N) }

type headerInNamedField struct{ h Header }

func (f *headerInNamedField) ExecutionHeader() *Header { return &f.h }

type nonPointerExecution struct{ fake *Header }

func (b nonPointerExecution) ExecutionHeader() *Header { return b.fake }

func TestValidExecutionTypes(t *testing.T) {
	t.Parallel()
	for _, exe := range []Execution{
		&plainExecution{}, &indirectExecution{}, &genericExecution[map[string]int]{}, &genericExecution[*time.Time]{}, &pointerMarshaler{}, &valueMarshaler{}, &hidesNothing{}, &hasTimeField{}, &hiddenMethod{},
	} {
		h, err := headerOf(exe)
		require.NoError(t, err, "%T", exe)
		require.Same(t, exe.ExecutionHeader(), h)
	}
}

func TestInvalidExecutionTypes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		exe  Execution
		says string
	}{
		"nil":                             {nil, "must not be nil"},
		"a nil pointer":                   {(*plainExecution)(nil), "must not be a nil"},
		"a bare header":                   {&Header{}, "bare *Header"},
		"a field that hides":              {&hidesField{}, "hidesField.Status hides Header.Status"},
		"a JSON key that hides":           {&hidesJSON{}, `hidesJSON.State hides Header.Status in JSON`},
		"an ambiguous field":              {&ambiguousStatus{}, "hides Header.Status"},
		"an embedded pointer to a header": {embedsHeaderPointer{&Header{}}, "is not a pointer to a struct"},
		"an embedded time":                {&embedsTime{}, "inherits MarshalJSON from an embedded type"},
		"an embedded raw message":         {&embedsRawMessage{}, "inherits MarshalJSON from an embedded type"},
		"a header in a named field":       {&headerInNamedField{}, "does not embed mongostore.Header by value"},
		"a value":                         {nonPointerExecution{&Header{}}, "is not a pointer to a struct"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for range 2 { // the second result comes from the type cache
				_, err := headerOf(c.exe)
				require.ErrorIs(t, err, ErrInvalid)
				require.ErrorContains(t, err, c.says)
			}
		})
	}
	require.Contains(t, codec.EmbeddingProblem(reflect.TypeFor[*embedsHeaderPointer](), headerType), "by value")
}
