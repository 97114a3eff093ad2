// Package indexes makes collections and their indexes: idempotent, safe from many
// processes at once, and without touching what others made. Nothing needs an index
// to be right, only to be cheap.
//
// Which indexes there are, and what each is for, stands in ../../indexes.go for executions and in
// ../../outbox/setup.go for the outbox.
package indexes

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Spec is an index that is needed.
type Spec struct {
	// Name is its name, which must not be empty. An index with the same keys and
	// options under another name serves as well.
	Name string
	// Keys are its fields, each with a number as its direction.
	Keys bson.D
	// Only is the field that a document must have to be in a partial index; empty: the
	// index is none.
	Only string
	// Replaces is the name of the sparse index with the same keys that earlier releases made;
	// empty: they made none.
	Replaces string
}

// Mismatch says that what is there is not what is needed, and is left as it is.
type Mismatch struct {
	// Name is the collection, or the index as collection.index.
	Name string
	// Reason says what is different, worded to follow Name.
	Reason string

	cause error
}

// Error tells name and reason.
func (m *Mismatch) Error() string { return m.Name + " " + m.Reason }

// Unwrap gives the server's error, nil if there was none.
func (m *Mismatch) Unwrap() error { return m.cause }

// Ascending are keys that all rise; without fields it is nil.
func Ascending(fields ...string) (keys bson.D) {
	for _, f := range fields {
		keys = append(keys, bson.E{Key: f, Value: int32(1)})
	}
	return keys
}

// CreateCollection makes coll if it is not there. One that is there must compare ids
// byte by byte: returns a *Mismatch if it has a collation, else the driver's error.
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
		return &Mismatch{Name: coll.Name(), Reason: "has the collation " + opts.Lookup("collation").String() + ", ids must compare byte by byte"}
	}
	return nil
}

// Create makes those of specs that coll does not have, in one command, and then drops what they
// replace: at no moment is there neither. It looks for them in the time that bounded gives, and
// builds them for as long as ctx lets it: a large collection takes hours, and the server throws
// away what is not finished in time.
// Returns a *Mismatch if an index has the name of one that is needed, or its keys and filter,
// and is another; else the driver's error.
func Create(ctx context.Context, bounded func(context.Context) (context.Context, context.CancelFunc), coll *mongo.Collection, specs []Spec) error {
	short, cancel := bounded(ctx)
	defer cancel()
	have, err := list(short, coll)
	if err != nil {
		return err
	}
	models, replaced, err := plan(coll.Name(), specs, have)
	if err != nil || len(models) == 0 {
		return err
	}
	_, err = coll.Indexes().CreateMany(ctx, models)
	if mongox.HasCode(err, mongox.CodeIndexOptionsConflict, mongox.CodeIndexKeySpecsConflict) { // another process was faster
		return &Mismatch{Name: coll.Name(), Reason: "an index was made differently meanwhile: " + err.Error(), cause: err}
	}
	if err != nil {
		return err
	}
	return drop(ctx, bounded, coll, replaced)
}

// plan tells what has to be made, and then dropped, where some indexes are there.
func plan(coll string, specs []Spec, have []bson.Raw) (models []mongo.IndexModel, replaced []string, err error) {
	for _, want := range specs {
		there, err := want.find(coll, have)
		if err != nil {
			return nil, nil, err
		}
		old := slices.ContainsFunc(have, func(index bson.Raw) bool { return nameOf(index) == want.Replaces && want.isFormer(index) })
		if old {
			replaced = append(replaced, want.Replaces)
		}
		if there == "" || old { // what another process is still making is listed too: to make it again waits for that
			want.Name = cmp.Or(there, want.Name)
			models = append(models, want.model())
		}
	}
	return models, replaced, nil
}

// drop drops indexes, if they are there and ready. It does so one by one: a command that names all
// that another process is making ends that process's Create with an error. What stays costs a little
// and breaks nothing, so neither an index that is being made nor a missing right is an error.
func drop(ctx context.Context, bounded func(context.Context) (context.Context, context.CancelFunc), coll *mongo.Collection, names []string) error {
	for _, name := range names {
		limited, cancel := bounded(ctx)
		err := coll.Indexes().DropOne(limited, name)
		cancel()
		if err != nil && !mongox.HasCode(err, mongox.CodeIndexNotFound, mongox.CodeIndexBuildInProgress, mongox.CodeUnauthorized) {
			return err
		}
	}
	return nil
}

// MissingNames returns the names of the specs that coll has neither in their present form nor in that of
// earlier releases. The result is nil only after an error, so that a later call may know more.
// It is empty if the user may not list indexes, or if an index is wrong.
func MissingNames(ctx context.Context, coll *mongo.Collection, specs []Spec) []string {
	state, err := Look(ctx, coll, specs)
	switch {
	case err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized):
		return nil
	case len(state.Wrong) > 0 || len(state.Missing) == 0:
		return []string{}
	}
	return state.Missing
}

// State is what a collection has of the indexes that it needs.
type State struct {
	// Exists is whether there is the collection at all.
	Exists bool
	// Missing are the names of those that it has neither as they are nor as earlier releases made them.
	Missing []string
	// Wrong are those that stand in the way of one that is needed.
	Wrong []*Mismatch
}

// Look compares the indexes that coll has with specs. Returns the driver's error.
func Look(ctx context.Context, coll *mongo.Collection, specs []Spec) (State, error) {
	have, err := list(ctx, coll)
	if err != nil {
		return State{}, err
	}
	state := State{Exists: len(have) > 0} // each collection has one on _id
	for _, want := range specs {
		there, problem := want.find(coll.Name(), have)
		var wrong *Mismatch
		switch {
		case errors.As(problem, &wrong):
			state.Wrong = append(state.Wrong, wrong)
		case there == "" && !slices.ContainsFunc(have, want.isFormer):
			state.Missing = append(state.Missing, want.Name)
		}
	}
	return state, nil
}

func list(ctx context.Context, coll *mongo.Collection) (have []bson.Raw, err error) {
	cursor, err := coll.Indexes().List(ctx)
	if err != nil {
		return nil, err
	}
	return have, cursor.All(ctx, &have)
}

func (want Spec) model() mongo.IndexModel {
	opts := options.Index().SetName(want.Name)
	if want.Only != "" {
		opts.SetPartialFilterExpression(want.partial())
	}
	return mongo.IndexModel{Keys: want.Keys, Options: opts}
}

// partial is the filter of a partial index; nil: it is none.
func (want Spec) partial() bson.Raw {
	if want.Only == "" {
		return nil
	}
	return rawbson.Must(bson.D{{Key: want.Only, Value: bson.D{{Key: "$exists", Value: true}}}})
}

// find gives the name of an index that serves; empty: there is none. One that the server would not
// let stand beside the wanted one is an error only then.
func (want Spec) find(coll string, have []bson.Raw) (string, error) {
	var problem error
	for _, index := range have {
		difference, clashes := want.difference(index, false)
		if difference == "" {
			return nameOf(index), nil
		}
		if clashes || nameOf(index) == want.Name {
			problem = &Mismatch{Name: coll + "." + nameOf(index), Reason: difference}
		}
	}
	return "", problem
}

// isFormer is whether an index is what earlier releases made in place of the wanted one, by
// whatever name.
func (want Spec) isFormer(index bson.Raw) bool {
	if want.Replaces == "" {
		return false
	}
	want.Only = ""
	difference, _ := want.difference(index, true)
	return difference == ""
}

func nameOf(index bson.Raw) string {
	name, _ := index.Lookup("name").StringValueOK()
	return name
}
