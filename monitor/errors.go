package monitor

import (
	"context"
	"errors"
	"net/http"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
)

// problem is why there is not the page that was asked for, in words for whoever runs the program.
type problem struct {
	Code        int
	Title, Text string
	Says        string // what the store or the server says; may be empty
}

// Error is what the page says.
func (p *problem) Error() string { return p.Title + ": " + p.Text }

// problemOf says what an error of the stores means. Their own words follow, because they name the id, the
// field or the server.
func problemOf(err error) *problem {
	var p *problem
	if !errors.As(err, &p) {
		p = meaning(err)
		p.Says = err.Error()
	}
	return p
}

func meaning(err error) *problem {
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return &problem{Code: http.StatusNotFound, Title: "No such execution", Text: "None was ever committed under this id, or it was deleted."}
	case errors.Is(err, mongostore.ErrInvalid):
		return &problem{Code: http.StatusBadRequest, Title: "This cannot be asked", Text: "Something in the address is wrong, or comes from another listing."}
	case errors.Is(err, mongostore.ErrLeaseLost):
		return &problem{Code: http.StatusConflict, Title: "Not now", Text: "A handler has it, or it is done."}
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return &problem{Code: http.StatusInternalServerError, Title: "The database refuses this", Text: "The program is connected as a user who lacks a right."}
	case mongox.IsLoginFailure(err):
		return &problem{Code: http.StatusInternalServerError, Title: "The database refuses the login", Text: "Look at the connection string of the program."}
	case mongox.HasCode(err, mongox.CodeAtlasError):
		return &problem{Code: http.StatusInternalServerError, Title: "The database refuses this", Text: "Atlas has rejected a command, for example because the cluster has reached a limit."}
	case !mongox.NeverSent(err) && (errors.Is(err, context.DeadlineExceeded) || mongo.IsTimeout(err)):
		return &problem{Code: http.StatusGatewayTimeout, Title: "The database is slow", Text: "It has not answered a command in time."}
	case mongox.NeverSent(err), mongox.IsOutcomeUnknown(err):
		return &problem{Code: http.StatusServiceUnavailable, Title: "The database is away", Text: "No server has answered, or it was interrupted. The page works again once one does."}
	}
	return &problem{Code: http.StatusInternalServerError, Title: "Something is wrong"}
}
