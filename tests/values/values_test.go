package values_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/big"
	"net/netip"
	"net/url"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"uuid"

	gofrsuuid "github.com/gofrs/uuid/v5"
	googleuuid "github.com/google/uuid"
	"github.com/shopspring/decimal"
	"go.mongodb.org/mongo-driver/v2/bson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/values/pb"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

type (
	money       struct{ cents int }
	date        time.Time
	stampedCost struct {
		time.Time
		Cents int
	}
	customer struct{ ID string }
	order    struct{ ID string }
	twoIDs   struct {
		customer
		order
	}
	shadowedID struct {
		customer
		ID string
	}
	line struct {
		SKU   string `json:"sku"`
		cents int
	}
	guarded struct {
		sync.Mutex
		mu    *sync.RWMutex
		once  sync.Once
		cache map[string]int `json:"-"`
		Cents int
	}
	outcome struct{ Err error }

	// price has its methods on the pointer.
	price struct{ cents int }
	// status is an enumeration whose JSON methods do not apply to a map key.
	status int
	// label can only be written.
	label struct{ cents int }
	// defaults has an UnmarshalJSON that a struct inherits by embedding it.
	defaults     struct{ Currency string }
	withDefaults struct {
		defaults
		Cents int
	}
)

func (p *price) MarshalJSON() ([]byte, error)    { return json.Marshal(p.cents) }
func (p *price) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &p.cents) }

func (s status) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, `"status %d"`, int(s)), nil }

func (s *status) UnmarshalJSON(text []byte) error {
	_, err := fmt.Sscanf(string(text), `"status %d"`, (*int)(s))
	return err
}

func (l label) MarshalJSON() ([]byte, error) { return []byte(strconv.Itoa(l.cents)), nil }

func (d *defaults) UnmarshalJSON(text []byte) error {
	type plain defaults
	d.Currency = "EUR"
	return json.Unmarshal(text, (*plain)(d))
}

// used returns m after the protobuf runtime has filled its private state.
func used[M proto.Message](m M) M {
	_, _ = proto.Marshal(m)
	return m
}

func newGuarded() *guarded {
	g := &guarded{mu: new(sync.RWMutex), cache: map[string]int{"a": 1}, Cents: 4200}
	g.Lock()
	g.once.Do(func() {})
	return g
}

func newCounter() *atomic.Int64 {
	n := new(atomic.Int64)
	n.Store(4200)
	return n
}

// asFound returns doc as FindOne decodes it into a bson.M.
func asFound(doc bson.M) (found bson.M) {
	raw, _ := bson.Marshal(doc)
	_ = bson.Unmarshal(raw, &found)
	return found
}

func TestValueArrivesWholeOrIsRefused(t *testing.T) {
	t.Parallel()
	const id = "0195f3a2-7c1e-7d4b-9a6f-2b8c5d1e3f40"
	const bigID = int64(1790000000000000123)
	const idThatLooksLikeAFloat = int64(1790000000000000200)
	midnight := time.Date(2027, time.March, 1, 0, 0, 0, 123456789, time.FixedZone("", 3600))
	huge, _ := new(big.Int).SetString("123456789012345678901234567890", 10)
	objectID := bson.NewObjectID()
	nullableID := googleuuid.NullUUID{UUID: googleuuid.MustParse(id), Valid: true}
	list, _ := structpb.NewStruct(map[string]any{"cents": 4200})

	checkAllPaths(t, map[string]valueCase{
		"only unexported fields":           refused(money{4200}, ".cents"),
		"defined as time.Time":             refused(date(midnight), ".wall"),
		"time.Location":                    refused(time.FixedZone("CET", 3600), ".name"),
		"two map keys with the same text":  refused(map[time.Time]int{midnight: 1, midnight.In(time.FixedZone("WAT", 3600)): 2}, ""),
		"atomic.Int64":                     refused(newCounter(), ".v"),
		"logger":                           refused(slog.Default(), ".handler"),
		"URL with a password":              refused(url.URL{Host: "a", User: url.UserPassword("a", "b")}, ".User.username"),
		"field beside an embedded time":    refused(stampedCost{midnight, 4200}, ".Cents"),
		"field beside an embedded decoder": refused(withDefaults{defaults{"USD"}, 4200}, ".Cents"),
		"two embedded IDs":                 refused(twoIDs{order: order{"o-1"}}, ".order.ID"),
		"shadowed ID":                      refused(shadowedID{customer{"c-1"}, "o-1"}, ".customer.ID"),
		"unexported beside exported":       refused([]line{{SKU: "a"}, {"b", 4200}}, "[1].cents"),
		"unexported in an interface":       refused(map[string]any{"total": []any{&money{4200}}}, ".total[0].cents"),
		"error":                            refused(outcome{errors.New("declined")}, ".Err"),
		"error in a map":                   refused(map[string]any{"err": errors.New("declined")}, ".err.s"),
		"document from FindOne":            refused(asFound(bson.M{"_id": objectID}), "._id"),
		"nested document from FindOne":     refused(asFound(bson.M{"paid": bson.M{"at": midnight}}), ".paid[0].Value"),
		"filter with ObjectIDs":            refused(bson.M{"$in": []bson.ObjectID{objectID}}, ".$in"),
		"big integer in a bson.D":          refused(bson.D{{Key: "id", Value: bigID}}, ".id"),
		"infinity":                         refused(math.Inf(1), ""),
		"invalid UTF-8":                    refused("a\xffb", ""),
		"half a surrogate pair":            refused(json.RawMessage(`"\ud800"`), ""),
		"protobuf, opaque":                 refused(used(pb.OpaquePayment_builder{Cents: 4200}.Build()), ".xxx_hidden_Cents"),
		"protobuf, oneof":                  refused(used(&pb.OpenPayment{Method: &pb.OpenPayment_Card{Card: "visa"}}), ".Method"),

		"marshaler without an unmarshaler": onlySent(label{4200}, 4200),

		"empty":                      arrives(struct{}{}),
		"zero unexported fields":     arrives([]line{{SKU: "a"}}),
		"zero without exported":      arrives(money{}),
		"nil error":                  arrives(outcome{}),
		"embedded time alone":        arrives(stampedCost{Time: midnight.UTC()}),
		"locks and a tagged cache":   arrivesAs(newGuarded(), &guarded{Cents: 4200}),
		"pointer receiver":           arrives(price{4200}),
		"pointer receiver in a map":  arrives(map[string]price{"a": {4200}}),
		"pointer receiver, enum key": arrives(map[status]price{1: {4200}}),
		"enum key":                   arrives(map[status]status{1: 2}),
		"big.Int":                    arrives(*huge),
		"big.Int in a map":           arrives(map[string]big.Int{"a": *huge}),
		"big.Int in an interface":    arrivesAs([]any{*huge}, []any{json.Number(huge.String())}),
		"big integers in a map":      arrives(map[string]any{"id": bigID, "other": idThatLooksLikeAFloat, "max": uint64(math.MaxUint64)}),
		"big float in a map":         arrives(map[string]any{"a": 1e18, "b": idThatLooksLikeAFloat, "c": 2e18}),
		"big float alone":            arrives(map[string]any{"a": 1e18}),
		"time with an offset":        arrives(midnight),
		"time in a map":              arrivesAs(map[string]any{"at": midnight}, map[string]any{"at": midnight.Format(time.RFC3339Nano)}),
		"ObjectID":                   arrives(objectID),
		"plain bson.M":               arrives(bson.M{"name": "Zoë <\u2028>"}),
		"netip.Addr":                 arrives(map[netip.Addr]netip.Addr{netip.IPv6Loopback(): netip.IPv4Unspecified()}),
		"decimal":                    arrives(map[string]decimal.Decimal{"a": decimal.RequireFromString("12345678901234567890.12")}),
		"decimal.NullDecimal":        arrives(decimal.NewNullDecimal(decimal.RequireFromString("42.01"))),
		"UUID of the library":        arrives(uuid.MustParse(id)),
		"UUID of Google":             arrives(map[googleuuid.UUID]googleuuid.NullUUID{googleuuid.Max: nullableID}),
		"UUID of gofrs":              arrives(gofrsuuid.FromStringOrNil(id)),
		"sql.NullString":             arrives(sql.NullString{String: "a", Valid: true}),
		"sql.NullTime":               arrives(sql.NullTime{Time: midnight, Valid: true}),
		"sql.Null":                   arrives(sql.Null[int64]{V: bigID, Valid: true}),
		"protobuf, open":             arrives(used(&pb.OpenPayment{Cents: 4200})),
		"protobuf, empty opaque":     arrives(used(&pb.OpaquePayment{})),
		"protobuf, Empty":            arrives(used(&emptypb.Empty{})),
		"protobuf, Timestamp":        arrives(used(timestamppb.New(midnight))),
		"protobuf, Struct":           arrives(used(list)),
	})
}
