package codec

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/big"
	"strings"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Typical user types, which differ in how much of their data the driver can see.
type (
	// amount is a decimal with only unexported fields, as in decimal libraries.
	amount struct {
		unscaled *big.Int
		scale    int
	}
	// ordered marshals only to JSON, as an object whose key order matters.
	ordered struct{ keys []string }
	// quantity has an exported field, an unexported field and a text marshaler.
	quantity struct {
		Unit string
		n    int64
	}
	// price has an exported and an unexported field, and marshals to a JSON object.
	price struct {
		Currency string
		cents    int64
	}
	// cached has an unexported field that can be recomputed.
	cached struct {
		Name  string
		upper string
	}
	// guarded takes its own lock in MarshalJSON.
	guarded struct {
		Name  string
		mu    *sync.Mutex
		dirty bool
	}
	pointerMarshaler struct{ n int32 }
	meta             struct {
		Actor string `json:"actor"`
		deeper
	}
	deeper struct{ Depth int }
	step   struct {
		meta
		Kind string
		note string //nolint:unused // the encoders must omit this field
	}
	taggedEmbedding struct {
		meta `json:"about"`
		Kind string
	}
	embedsPointer struct {
		*meta
		Kind string
	}
	id16    [16]byte
	keyword int
)

func (a amount) MarshalText() ([]byte, error) {
	if a.unscaled == nil {
		return []byte("0e-0"), nil
	}
	return fmt.Appendf(nil, "%se-%d", a.unscaled, a.scale), nil
}

func (a *amount) UnmarshalText(text []byte) error {
	digits, scale, _ := strings.Cut(string(text), "e-")
	a.unscaled, _ = new(big.Int).SetString(digits, 10)
	_, err := fmt.Sscanf("0"+scale, "%d", &a.scale)
	return err
}

func (a amount) String() string { text, _ := a.MarshalText(); return string(text) }

func (a amount) MarshalJSON() ([]byte, error) {
	text, err := a.MarshalText()
	return []byte(`"` + string(text) + `"`), err
}
func (a *amount) UnmarshalJSON(text []byte) error {
	return a.UnmarshalText(bytes.Trim(text, `"`))
}

func (o ordered) MarshalJSON() ([]byte, error) {
	var fields []string
	for i, key := range o.keys {
		fields = append(fields, fmt.Sprintf("%q:[%d,1.5,12345678901234567890,null,{}]", key, i))
	}
	return []byte("{" + strings.Join(fields, ",") + "}"), nil
}

func (o *ordered) UnmarshalJSON(text []byte) error {
	var doc bson.D
	if err := json.Unmarshal(text, &doc); err != nil {
		return err
	}
	o.keys = []string{}
	for _, e := range doc {
		o.keys = append(o.keys, e.Key)
	}
	if again, _ := o.MarshalJSON(); !bytes.Equal(again, text) {
		return fmt.Errorf("%s became %s", again, text)
	}
	return nil
}

func (q quantity) MarshalText() ([]byte, error) { return fmt.Appendf(nil, "%d %s", q.n, q.Unit), nil }
func (q *quantity) UnmarshalText(text []byte) error {
	_, err := fmt.Sscan(string(text), &q.n, &q.Unit)
	return err
}
func (p price) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, `{"%s":%d}`, p.Currency, p.cents), nil
}
func (c cached) MarshalJSON() ([]byte, error) { return json.Marshal(c.Name) }
func (g *guarded) MarshalJSON() ([]byte, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return json.Marshal(g.Name)
}
func (keyword) MarshalText() ([]byte, error) { return []byte("word"), nil }
func (v *pointerMarshaler) MarshalBSONValue() (byte, []byte, error) {
	t, data, err := bson.MarshalValue(v.n)
	return byte(t), data, err
}
func (v *pointerMarshaler) UnmarshalBSONValue(t byte, data []byte) error {
	return bson.RawValue{Type: bson.Type(t), Value: data}.Unmarshal(&v.n)
}
