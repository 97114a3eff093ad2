// Package indexes defines and creates the stores' collections and indexes. Creation is idempotent, is safe from concurrent
// processes, and leaves other indexes unchanged. Indexes affect only performance, never correctness.
//
//	err := indexes.Create(ctx, withTimeout, coll, indexes.Executions)
//
// A [Spec] describes one index. [Inspect] and [MissingNames] compare a collection with its specs, and change nothing.
package indexes

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Spec describes a required index.
type Spec struct {
	// Name must not be empty. An equivalent index under another name also satisfies the spec.
	Name string
	// Keys lists the indexed fields, each with a numeric direction.
	Keys bson.D
	// PartialField, if set, restricts the index to documents that have this field.
	PartialField string
	// OnlyStrings restricts the index further, to documents in which PartialField is a string.
	OnlyStrings bool
	// OnlyValues, if set, restricts the index further, to documents in which PartialField is one of these sorted strings.
	OnlyValues []string
	// Replaces optionally names the sparse index that older databases have instead. Create drops it.
	Replaces string
}

// MismatchError reports that an existing collection or index conflicts with the required definition. The
// existing definition is left unchanged.
type MismatchError struct {
	// Name is the collection, the index as collection.index, or "client" for the wrong kind of server.
	Name string
	// Reason describes the difference. It continues a sentence that starts with Name.
	Reason string

	cause error
}

// Error returns Name followed by Reason.
func (m *MismatchError) Error() string { return m.Name + " " + m.Reason }

// Unwrap returns the server's error, or nil if the mismatch was found by comparing definitions.
func (m *MismatchError) Unwrap() error { return m.cause }

// Ascending returns a key pattern with all fields in ascending order, or nil for no fields.
func Ascending(fields ...string) (keys bson.D) {
	for _, f := range fields {
		keys = append(keys, bson.E{Key: f, Value: int32(1)})
	}
	return keys
}

// CreateCollection creates coll if it does not exist. IDs must compare byte by byte, so it returns a
// *MismatchError if an existing collection has a collation. Driver errors are returned unchanged.
func CreateCollection(ctx context.Context, coll *mongo.Collection) error {
	db := coll.Database()
	err := db.CreateCollection(ctx, coll.Name())
	if err == nil || !mongox.HasCode(err, mongox.CodeNamespaceExists) {
		return err
	}
	found, err := db.ListCollectionSpecifications(ctx, bson.D{{Key: "name", Value: coll.Name()}})
	if err != nil || len(found) == 0 {
		return err
	}
	if opts := found[0].Options; HasCollation(opts) {
		return &MismatchError{Name: coll.Name(), Reason: "has the collation " + opts.Lookup("collation").String() + ", but IDs must compare byte by byte"}
	}
	return nil
}

// Create builds the missing indexes in one command. Only then does it drop the obsolete indexes that they
// replace, so that queries are never without an index.
//
// withTimeout applies to the commands that list and drop indexes. The build is limited only by ctx, because
// it can take hours and a timeout would discard its progress.
//
// It returns a *MismatchError if a different index has the name, or the keys and filter, of a required index.
// Driver errors are returned unchanged.
func Create(ctx context.Context, withTimeout func(context.Context) (context.Context, context.CancelFunc), coll *mongo.Collection, specs []Spec) error {
	listCtx, cancel := withTimeout(ctx)
	defer cancel()
	have, err := listIndexes(listCtx, coll)
	if err != nil {
		return err
	}
	models, replaced, err := planIndexChanges(coll.Name(), specs, have)
	if err != nil || len(models) == 0 {
		return err
	}
	_, err = coll.Indexes().CreateMany(ctx, models)
	if mongox.HasCode(err, mongox.CodeIndexOptionsConflict, mongox.CodeIndexKeySpecsConflict) { // another process created a conflicting index first
		return &MismatchError{Name: coll.Name(), Reason: "has a conflicting index that was created concurrently: " + err.Error(), cause: err}
	}
	if err != nil {
		return err
	}
	return dropIndexes(ctx, withTimeout, coll, replaced)
}

// planIndexChanges returns the indexes to create, and the names of the legacy indexes to drop afterwards.
func planIndexChanges(coll string, specs []Spec, have []bson.Raw) (models []mongo.IndexModel, replaced []string, err error) {
	for _, want := range specs {
		existing, err := want.findEquivalentIndex(coll, have)
		if err != nil {
			return nil, nil, err
		}
		hasLegacy := slices.ContainsFunc(have, func(index bson.Raw) bool { return indexName(index) == want.Replaces && want.isLegacySparseIndex(index) })
		if hasLegacy {
			replaced = append(replaced, want.Replaces)
		}
		// Before an old index is dropped, its replacement must be fully built. A listed index may still be
		// building, so create it again, which waits for the build.
		if existing == "" || hasLegacy {
			want.Name = cmp.Or(existing, want.Name)
			models = append(models, want.indexModel())
		}
	}
	return models, replaced, nil
}

// dropIndexes drops the named indexes. A leftover index is harmless, so it is not an error if an index is missing, or if the user may not
// drop it.
func dropIndexes(ctx context.Context, withTimeout func(context.Context) (context.Context, context.CancelFunc), coll *mongo.Collection, names []string) error {
	// Use one command per index. A combined drop would fail as a whole if another process had just dropped one of them.
	for _, name := range names {
		dropCtx, cancel := withTimeout(ctx)
		err := coll.Indexes().DropOne(dropCtx, name)
		cancel()
		if err != nil && !mongox.HasCode(err, mongox.CodeIndexNotFound, mongox.CodeUnauthorized) {
			return err
		}
	}
	return nil
}

// MissingNames returns the names of the required indexes that coll lacks. A sparse index that an older database has in place of a required
// index counts as present.
//
// A nil result means that the check failed and can be retried. The result is empty but not nil if no index is missing, if the user
// may not list indexes, or if an existing index conflicts with a spec.
func MissingNames(ctx context.Context, coll *mongo.Collection, specs []Spec) []string {
	state, err := Inspect(ctx, coll, specs)
	switch {
	case err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized):
		return nil
	case len(state.Mismatches) > 0 || len(state.Missing) == 0:
		return []string{}
	}
	return state.Missing
}

// State is the result of comparing a collection's indexes with their specs.
type State struct {
	// Exists is true if the collection exists.
	Exists bool
	// Missing names the required indexes that do not exist, not even in the sparse form of older databases.
	Missing []string
	// Mismatches lists the existing indexes that prevent a required index from being created.
	Mismatches []*MismatchError
}

// Inspect compares the indexes of coll with specs. Driver errors are returned unchanged.
func Inspect(ctx context.Context, coll *mongo.Collection, specs []Spec) (State, error) {
	have, err := listIndexes(ctx, coll)
	if err != nil {
		return State{}, err
	}
	state := State{Exists: len(have) > 0} // every collection has an index on _id
	for _, want := range specs {
		existing, problem := want.findEquivalentIndex(coll.Name(), have)
		var mismatch *MismatchError
		switch {
		case errors.As(problem, &mismatch):
			state.Mismatches = append(state.Mismatches, mismatch)
		case existing == "" && !slices.ContainsFunc(have, want.isLegacySparseIndex):
			state.Missing = append(state.Missing, want.Name)
		}
	}
	return state, nil
}

func listIndexes(ctx context.Context, coll *mongo.Collection) (have []bson.Raw, err error) {
	cursor, err := coll.Indexes().List(ctx)
	if err != nil {
		return nil, err
	}
	return have, cursor.All(ctx, &have)
}

func (want Spec) indexModel() mongo.IndexModel {
	opts := options.Index().SetName(want.Name)
	if want.PartialField != "" {
		opts.SetPartialFilterExpression(want.PartialFilter())
	}
	return mongo.IndexModel{Keys: want.Keys, Options: opts}
}

// PartialFilter returns the index's partialFilterExpression, or nil if the index is not partial.
func (want Spec) PartialFilter() bson.Raw {
	if want.PartialField == "" {
		return nil
	}
	if want.OnlyValues != nil {
		return rawbson.MustMarshal(rawbson.Op(want.PartialField, rawbson.Op("$in", want.OnlyValues)))
	}
	if want.OnlyStrings {
		return rawbson.MustMarshal(rawbson.Op(want.PartialField, rawbson.Op("$type", "string")))
	}
	return rawbson.MustMarshal(bson.D{{Key: want.PartialField, Value: bson.D{{Key: "$exists", Value: true}}}})
}

// findEquivalentIndex returns the name of an existing index that satisfies the spec, or "" if there is none.
// It returns a *MismatchError if the required index is missing and an existing index prevents creating it.
func (want Spec) findEquivalentIndex(coll string, have []bson.Raw) (string, error) {
	var problem error
	for _, index := range have {
		difference, conflicts := want.describeDifference(index, false)
		if difference == "" {
			return indexName(index), nil
		}
		if conflicts || indexName(index) == want.Name {
			problem = &MismatchError{Name: coll + "." + indexName(index), Reason: difference}
		}
	}
	return "", problem
}

// isLegacySparseIndex reports whether index is the sparse index that older databases have in place of this spec. The index's name does not
// matter.
func (want Spec) isLegacySparseIndex(index bson.Raw) bool {
	if want.Replaces == "" {
		return false
	}
	want.PartialField = ""
	difference, _ := want.describeDifference(index, true)
	return difference == ""
}

func indexName(index bson.Raw) string {
	return rawbson.String(index.Lookup("name"))
}
