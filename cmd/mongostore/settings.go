package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// settings are what the last process that called Setup has left of its Config, beside the counters.
type settings struct {
	RelayKinds   []string `bson:"relay_kinds"`
	WriteConcern struct {
		W any   `bson:"w"`
		J *bool `bson:"j"`
	} `bson:"write_concern"`
	SetUp []bson.Raw `bson:"set_up"` // what the last processes had, each with its time
}

// readSettings returns the stored settings, or nil if there are none that can be decoded.
func readSettings(ctx context.Context, counters *mongo.Collection) (*settings, error) {
	ctx, cancel := context.WithTimeout(ctx, readFor)
	defer cancel()
	found := counters.FindOne(ctx, bson.D{{Key: "_id", Value: "settings"}})
	if err := found.Err(); err != nil && !errors.Is(err, mongo.ErrNoDocuments) {
		return nil, err
	}
	var s settings
	if found.Decode(&s) != nil {
		return nil, nil
	}
	return &s, nil
}

// apply makes the command write as the processes do: what it requeues becomes due for their relays alone.
func (s *settings) apply(cfg *mongostore.Config) {
	if s == nil {
		return
	}
	for name, kind := range map[string]mongostore.Kind{"outbox": mongostore.KindOutbox, "spawns": mongostore.KindSpawn, "timers": mongostore.KindTimer} {
		if s.relays(name) {
			cfg.RelayKinds |= kind
		}
	}
	w := s.WriteConcern.W
	if n, ok := w.(int32); ok {
		w = int(n)
	}
	if w != nil || s.WriteConcern.J != nil {
		cfg.WriteConcern = &writeconcern.WriteConcern{W: w, Journal: s.WriteConcern.J}
	}
}

// relays reports whether relays deliver what stands in a field of executions.
func (s *settings) relays(field string) bool {
	return s == nil || len(s.RelayKinds) == 0 || slices.Contains(s.RelayKinds, field)
}

// changes tells how often the settings were others than before, of processes that were set up after a time,
// and what was different the last time.
func (s *settings) changes(since time.Time) (n int, last string) {
	for i, now := range s.SetUp {
		at, _ := document.ReadSeconds(now.Lookup("at"))
		if i == 0 || document.Time(at).Before(since) {
			continue
		}
		if what := differences(now, s.SetUp[i-1]); what != "" {
			n, last = n+1, what
		}
	}
	return n, last
}

func differences(now, before bson.Raw) string {
	var all []string
	for e := range rawbson.Elements(now) {
		if was := before.Lookup(e.Key()); e.Key() != "at" && was.Type != 0 && !was.Equal(e.Value()) {
			all = append(all, e.Key()+" is "+shown(e.Value())+" and was "+shown(was))
		}
	}
	return strings.Join(all, ", ")
}
