package main

import (
	"context"
	"flag"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
)

// checks are what doctor looks at, one after the other. Each writes down what it finds; where it finds
// nothing, and returns no error, all is well.
var checks = []struct {
	name string
	look func(ctx context.Context, x *examination) error
}{
	{"server", lookAtServer},
	{"version", lookAtVersion},
	{"clocks", lookAtClock},
	{"database", lookAtDatabase},
	{"rights", lookAtRights},
	{"majority", lookAtMajority},
	{"setup", lookAtExecutions},
	{"settings", lookAtSettings},
	{"process-clocks", lookAtProcessClocks},
	{"work", lookAtWork},
	{"forgotten", lookAtForgotten},
	{"outbox-setup", lookAtOutbox},
	{"outbox-work", lookAtOutboxWork},
}

// examination is one run of doctor.
type examination struct {
	*app
	database    *mongo.Database
	collections map[string]*mongo.CollectionSpecification // nil: the user may not know
	settings    *settings
	check       string // that is under way
	findings    []finding
	over        bool // what comes after this cannot be looked at
}

// finding is what a check has found. The names of fields and checks are for scripts, and stay as they are.
type finding struct {
	Check string `json:"check"`
	Level level  `json:"level"`
	What  string `json:"what,omitempty"`
	Do    string `json:"do,omitempty"`
}

type level string

const (
	isFine  level = "ok"
	isMinor level = "note" // to be known; it may be meant so
	isWrong level = "bad"
)

func (x *examination) found(l level, what, do string) {
	x.findings = append(x.findings, finding{x.check, l, what, do})
}

func doctor(*flag.FlagSet) action {
	return func(ctx context.Context, a *app, _ []string) error {
		if err := a.connect(); err != nil {
			return err
		}
		x := &examination{app: a, database: a.client.Database(a.db)}
		for _, c := range checks {
			if x.over {
				break
			}
			if err := x.examine(ctx, c.name, c.look); err != nil {
				return err
			}
		}
		return x.tell()
	}
}

// examine makes one check. An error of the server is a finding, too.
func (x *examination) examine(ctx context.Context, name string, look func(context.Context, *examination) error) error {
	const patience = 15 * time.Second
	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	before := len(x.findings)
	x.check = name
	err := look(limited, x)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		x.found(isMinor, "this cannot be looked at, because "+explain(err).what, "use a user with the role read on the database")
	case err != nil:
		f := explain(err)
		x.found(isWrong, f.what, f.do)
	case len(x.findings) == before:
		x.found(isFine, "", "")
	}
	return nil
}

// tell writes the findings, what is wrong first.
func (x *examination) tell() error {
	wrong := 0
	for _, f := range x.findings {
		if f.Level == isWrong {
			wrong++
		}
		if x.json {
			if err := x.printJSON(f); err != nil {
				return err
			}
		}
	}
	if !x.json {
		x.printFindings(isWrong, "BAD ")
		x.printFindings(isMinor, "note")
		x.printFine()
	}
	if wrong > 0 {
		return &failure{code: exitWrong}
	}
	return nil
}

func (x *examination) printFindings(l level, mark string) {
	const indent = "      "
	for _, f := range x.findings {
		if f.Level != l {
			continue
		}
		x.printf("%s  %s\n", mark, wrapped(f.Check+": "+line(f.What)+".", indent))
		if f.Do != "" {
			x.printf("%s-> %s\n", indent, wrapped(line(f.Do)+".", indent+"   "))
		}
	}
}

func (x *examination) printFine() {
	var names []string
	for _, f := range x.findings {
		if f.Level == isFine {
			names = append(names, f.Check)
		}
	}
	if len(names) > 0 {
		x.printf("ok    %s\n", wrapped(strings.Join(names, ", "), "      "))
	}
}
