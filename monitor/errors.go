package monitor

import (
	"context"
	"errors"
	"net/http"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
)

type pageError struct {
	Code        int
	Title, Text string
	Detail      string // the underlying error text; may be empty
}

// Error returns the title and text of the error page.
func (p *pageError) Error() string { return p.Title + ": " + p.Text }

func invalidRequestError(reason string) *pageError {
	return &pageError{Code: http.StatusBadRequest, Title: "Invalid request", Text: reason}
}

// toPageError converts err to an error page. It keeps err's text, which names the ID, field or server.
func toPageError(err error) *pageError {
	var p *pageError
	if !errors.As(err, &p) {
		p = classifyStoreErrorAsPageError(err)
		p.Detail = err.Error()
	}
	if errors.Is(err, mongostore.ErrUnknownOutcome) { // the usual page for the underlying error could imply that nothing was changed
		return &pageError{max(p.Code, http.StatusServiceUnavailable), "Unknown outcome", "The change may or may not have been applied.", p.Detail}
	}
	return p
}

// unlessBadID returns err, or nil if err only means that the ID is unknown or invalid.
func unlessBadID(err error) error {
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrInvalid) {
		return nil
	}
	return err
}

const (
	notSetUpTitle = "Not set up"
	notFoundTitle = "Execution not found"
	damagedTitle  = "Damaged document"
)

// inWordsOf adapts a generic error page to m. For example, it says "run" instead of "execution" in a queue, and suggests a repair command
// with the flags of m's store.
func (p pageError) inWordsOf(m *monitor) *pageError {
	switch {
	case p.Title == notFoundTitle && m.runs != nil:
		p.Title = "Run not found"
		p.Text = "No run of this queue has this ID. It may be in another queue, or may have been deleted."
		p.Detail = ""
	case p.Title == damagedTitle && m.runs != nil:
		p.Text = "Repair the run first, on its page or with " + m.suggestCommand("repair", "ID") + "."
	case p.Title == damagedTitle && m.executionStore != nil:
		p.Text = "Repair the execution first, on its page or with " + m.suggestCommand("repair", "ID") + "."
	}
	return &p
}

func classifyStoreErrorAsPageError(err error) *pageError {
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return &pageError{Code: http.StatusNotFound, Title: notFoundTitle, Text: "No execution has this ID. " +
			"It may have been deleted, may not exist yet, or may be an event target that is not an execution."}
	case errors.Is(err, mongostore.ErrInvalid):
		return invalidRequestError("A parameter is invalid, or the cursor belongs to a different listing.")
	case errors.Is(err, mongostore.ErrDamaged):
		return &pageError{Code: http.StatusInternalServerError, Title: damagedTitle, Text: "Repair the document first."}
	case errors.Is(err, mongostore.ErrLeaseLost):
		return &pageError{Code: http.StatusConflict, Title: "Delivery is not pending", Text: "The delivery is being processed, is waiting behind another, or has already finished."}
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return &pageError{Code: http.StatusInternalServerError, Title: "Permission denied", Text: "The application's database user lacks a required privilege."}
	case mongox.IsLoginFailure(err):
		return &pageError{Code: http.StatusInternalServerError, Title: "Database login failed", Text: "Check the application's connection string."}
	case mongox.HasCode(err, mongox.CodeAtlasError):
		return &pageError{Code: http.StatusInternalServerError, Title: "Command rejected", Text: "Atlas rejected a command, for example because the cluster has reached a limit."}
	case !mongox.IsNotSent(err) && (errors.Is(err, context.DeadlineExceeded) || mongo.IsTimeout(err)):
		return &pageError{Code: http.StatusGatewayTimeout, Title: "Database timeout", Text: "The database did not respond in time."}
	case mongox.IsNotSent(err), mongox.IsOutcomeUnknown(err):
		return &pageError{Code: http.StatusServiceUnavailable, Title: "Database unavailable", Text: "No server responded, or the command was interrupted. Reload the page when the database is back."}
	}
	return &pageError{Code: http.StatusInternalServerError, Title: "Internal error"}
}
